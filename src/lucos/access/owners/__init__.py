"""Confines the role operate to its own objects. `rules` says what each operation does for it."""

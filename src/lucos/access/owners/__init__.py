"""Confines operators to their own objects. `rules` defines how each operation is restricted."""

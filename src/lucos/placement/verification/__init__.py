"""Checks plans at every instant and in every order. This package shares no code with the search."""

"""Validates and rewrites problems before they are solved."""

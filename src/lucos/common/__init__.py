"""Helpers that every package may use: errors, text files, TOML, tables and atomic writes."""

"""Resolves and validates request arguments: names, tag selections and VE files."""

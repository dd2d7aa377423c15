"""Resolves and checks what a request brings: names, selections and VE files."""

"""Workflows on VEs: one module for each command or event."""

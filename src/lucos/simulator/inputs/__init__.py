"""Reads and checks scenario files, and the tables that they name."""

"""Copies versions between two image stores that do not trust each other."""

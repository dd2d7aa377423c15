"""Workflows that start fleets."""

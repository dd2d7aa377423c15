"""Queries to trackers and other agents, and the listings built from their replies."""

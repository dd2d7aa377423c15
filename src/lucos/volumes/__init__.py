"""Volumes: what guests write, from their first write until it is deleted. docs/volumes.md explains them."""

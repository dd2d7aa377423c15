"""Volumes: the data of guests, from creation to deletion. docs/explanation/volumes.md explains them."""

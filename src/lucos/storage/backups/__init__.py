"""Connects backups to the image store: backs images up, and restores them lazily."""

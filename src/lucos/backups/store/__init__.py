"""Backups and the image store: images go into a backup, and come back before their data does."""

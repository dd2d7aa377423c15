"""Runs and restores backups. `lucos.storage.repository` has the format."""

"""Backups: the repository format, schedules, retention and restore."""

"""Backup logic: schedules, retention, and restoring VEs."""

"""Backup control in the agent: access to targets, their registry records, and scheduled runs."""

"""The ways into guests: commands, consoles, forwarded ports and batch jobs."""

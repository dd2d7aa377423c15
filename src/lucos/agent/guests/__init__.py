"""Guest access: commands, consoles, forwarded ports and batch jobs."""

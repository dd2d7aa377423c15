"""Guest access: consoles, forwarded ports and batch jobs."""

"""What an agent does for backups: it reaches targets, keeps their records, and makes the scheduled ones."""

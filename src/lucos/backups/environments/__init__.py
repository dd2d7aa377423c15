"""What decides about backups: schedules, which backups stay, and how a VE comes back from one."""

"""What describes a VE as a whole: its network, and fleets and batch jobs."""

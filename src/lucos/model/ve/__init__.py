"""Types that describe a whole VE: its network, fleets and batch jobs."""

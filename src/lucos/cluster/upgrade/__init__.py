"""`luc cluster upgrade`: package checks, the installer on each host, and the rolling upgrade."""

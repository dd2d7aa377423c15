"""Types that describe one VM: its hardware, limits, disks and workload."""

"""What describes one VM: its hardware, limits, disks and workload."""

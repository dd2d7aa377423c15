"""Live migration of disks and memory between the disk services of two hosts."""

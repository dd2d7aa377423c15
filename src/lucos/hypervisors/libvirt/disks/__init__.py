"""The adapter's part in the disks of VMs, which the disk service has."""

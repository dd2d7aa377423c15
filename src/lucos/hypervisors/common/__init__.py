"""What all drivers of real guests share: the promises about disks, leases and long actions."""

"""Code shared by all drivers of real guests. It upholds the guarantees for disks, leases and long actions."""

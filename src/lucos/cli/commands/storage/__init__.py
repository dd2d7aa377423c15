"""Commands on disks, CDs and images."""

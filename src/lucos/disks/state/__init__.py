"""The state of the disks on a host, on its drive and in the disk service."""

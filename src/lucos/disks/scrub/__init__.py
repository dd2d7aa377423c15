"""Reads disks and their replicas back from the drives, and repairs one from the other."""

"""Workflows on data disks, CDs, and volumes that are set aside."""

"""Workflows on data disks, CDs, and volumes in the trash."""

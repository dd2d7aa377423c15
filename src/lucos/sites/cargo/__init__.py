"""Sends the stopped disks, checkpoints and backup history of a VE to another site."""

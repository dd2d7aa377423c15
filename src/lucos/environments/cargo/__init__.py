"""Receives the stopped disks, checkpoints and backup history of a VE from another site."""

"""Renames VEs and VMs with all that bears their names."""

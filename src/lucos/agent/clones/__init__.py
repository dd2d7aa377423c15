"""Clones and templates of VMs."""

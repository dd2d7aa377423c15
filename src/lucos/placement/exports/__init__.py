"""Clusters as other tools export them: RVTools for vSphere, and `pvesh` for Proxmox VE."""

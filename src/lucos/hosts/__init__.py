"""A host's own resources and upkeep: LANs, pools, devices, drain, reboot and address."""

"""The disk service: the process that gives the VMs of a host their disks."""

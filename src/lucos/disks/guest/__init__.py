"""The disks of a host's VMs, from their creation to their upload."""

"""How a host protects its disks against its own loss, and keeps replicas for others."""

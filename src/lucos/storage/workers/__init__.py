"""A worker process for the disks of each VM. The disk service routes requests to them."""

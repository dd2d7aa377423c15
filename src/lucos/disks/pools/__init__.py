"""The storage pools of this host, and the moves of disks between them."""

"""NBD, by which QEMU and other programs reach disks."""

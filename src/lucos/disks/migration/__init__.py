"""What the disk services of two hosts do while a VM moves between them."""

"""Entry points: the disk service, and the background work that it runs in child processes."""

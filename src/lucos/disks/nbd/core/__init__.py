"""The compiled core: the NBD loop in C, for reads and overwrites of local blocks."""

"""The commands for storage pools. Each host keeps its own pools: see `lucos.disks.pools`."""

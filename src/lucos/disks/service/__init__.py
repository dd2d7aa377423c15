"""Sockets, access control and reloads of the disk service. `lucos.storage.daemon` runs the service."""

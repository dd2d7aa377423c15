"""A new server takes over the name, the settings and the VEs of a lost site."""

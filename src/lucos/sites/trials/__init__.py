"""Tries a revision of a VE in this site, and rolls it back if its health checks fail."""

"""Periodic background work: the controller interface, its supervisor, and the list of controllers."""

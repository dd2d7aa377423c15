"""Speaks with guests: the mini guest on its own port, any other through qemu-guest-agent."""

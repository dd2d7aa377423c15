"""Graphical consoles of VMs: the VNC protocol, screenshots, and text recognition."""

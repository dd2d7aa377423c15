"""Which addresses VMs get, in their VE's network and on LANs."""

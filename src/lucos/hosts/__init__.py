"""Changes to a host that stays in its cluster: a new address, or a reboot."""

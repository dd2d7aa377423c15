"""The nftables rules of a host."""

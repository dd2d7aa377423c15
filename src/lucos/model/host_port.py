"""Formats an address with a port."""

from __future__ import annotations

from ipaddress import ip_address


def at_port(address: str, port: int) -> str:
    """Format as `192.0.2.1:7410` or `[2001:db8::1]:7410`, for gRPC, URLs and messages."""
    return f"[{address}]:{port}" if ":" in address else f"{address}:{port}"


def is_address(text: str) -> bool:
    """Whether the text is an IP address. Addresses that other hosts report end up in commands."""
    try:
        ip_address(text)
    except ValueError:
        return False
    return "%" not in text

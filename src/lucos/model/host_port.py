"""Formats an address with a port."""

from __future__ import annotations


def at_port(address: str, port: int) -> str:
    """`192.0.2.1:7410` or `[2001:db8::1]:7410`: what gRPC, URLs and people read."""
    return f"[{address}]:{port}" if ":" in address else f"{address}:{port}"

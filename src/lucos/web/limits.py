"""What one client may take of the server."""

from __future__ import annotations

from ipaddress import IPv6Address, ip_address

CONNECTIONS_MAX = 512
CONNECTIONS_OF_ONE_MAX = 128
HEAD_S = 10.0
"""For the handshake of TLS, and again for the head of each request."""
HEAD_BYTES_MAX = 32 * 1024
BODY_S = 30.0
STALLED_S = 60
"""A client that takes no byte for so long, or has vanished, is dropped."""
REQUESTS_PER_S = 50.0
BURST = 500.0
BAD_TOKEN_COST = 50.0
CLIENTS_MAX = 10_000


def client_of(address: str) -> str:
    """One machine has a whole /64 of IPv6 addresses."""
    found = ip_address(address)
    if isinstance(found, IPv6Address):
        return str(found.ipv4_mapped or IPv6Address(int(found) >> 64 << 64))
    return address


class Rates:
    """A token bucket for each client."""

    def __init__(self) -> None:
        self._buckets: dict[str, tuple[float, float]] = {}

    def allows(self, client: str, now_s: float) -> bool:
        if self._left(client, now_s) < 1:
            return False
        self.charge(client, now_s, 1)
        return True

    def charge(self, client: str, now_s: float, cost: float) -> None:
        left = self._left(client, now_s) - cost
        self._buckets.pop(client, None)
        self._buckets[client] = left, now_s
        if len(self._buckets) > CLIENTS_MAX:
            del self._buckets[next(iter(self._buckets))]

    def _left(self, client: str, now_s: float) -> float:
        left, at_s = self._buckets.get(client, (BURST, now_s))
        return min(BURST, left + (now_s - at_s) * REQUESTS_PER_S)

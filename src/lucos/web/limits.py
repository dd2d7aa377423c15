"""Resource and rate limits for clients of the HTTPS server."""

from __future__ import annotations

from ipaddress import IPv6Address, ip_address

from lucos.common.recent import put_recent

CONNECTIONS_MAX = 512
CONNECTIONS_OF_ONE_MAX = 128
HEAD_S = 10.0
"""Timeout for the TLS handshake, and again for the headers of each request."""
HEAD_BYTES_MAX = 32 * 1024
BODY_S = 30.0
CLOSE_S = 15.0
"""How long a client that has received the whole answer may take to close its side, at least."""
REQUESTS_PER_S = 50.0
BURST = 500.0
BAD_TOKEN_COST = 50.0
FILE_COST = 0.2
CLIENTS_MAX = 10_000
LOGIN_BYTES_MAX = 32 * 1024
LOGINS_MAX = 64
LOGINS_OF_ONE_MAX = 4
HASHES_MAX = 2
FETCHES_MAX = 8
WRONG_PASSWORD_S = 1.0
GUESSES_BURST = 10.0
GUESS_S = 30.0
"""After the burst, an address may try one password for a user in this time."""


def client_of(address: str) -> str:
    """The rate-limit key of an address. IPv6 is grouped by /64, which one machine can own."""
    found = ip_address(address)
    if isinstance(found, IPv6Address):
        return str(found.ipv4_mapped or IPv6Address(int(found) >> 64 << 64))
    return address


class Rates:
    """A token bucket for each client."""

    def __init__(self, per_s_and_burst: tuple[float, float] | None = None) -> None:
        self._own = per_s_and_burst
        self._buckets: dict[str, tuple[float, float]] = {}

    def allows(self, client: str, now_s: float, cost: float = 1.0) -> bool:
        if self._left(client, now_s) < cost:
            return False
        self.charge(client, now_s, cost)
        return True

    def charge(self, client: str, now_s: float, cost: float) -> None:
        left = self._left(client, now_s) - cost
        put_recent(self._buckets, client, (left, now_s), CLIENTS_MAX)

    def _left(self, client: str, now_s: float) -> float:
        per_s, burst = self._own or (REQUESTS_PER_S, BURST)
        left, at_s = self._buckets.get(client, (burst, now_s))
        return min(burst, left + (now_s - at_s) * per_s)

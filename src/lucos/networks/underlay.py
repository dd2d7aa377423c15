"""The MTU of the underlay: the links between hosts that carry the networks of VEs."""

from __future__ import annotations

from collections.abc import Iterable
from itertools import combinations, starmap

from lucos.networks.encryption import ENCRYPT_TAG, encrypts, endpoint_of
from lucos.overlay.members import Member

MTU_TAG = "mtu"
"""The membership tag in which a host announces the MTU of its link, if it is not the usual one."""
MTU_USUAL = 1500
MTU_IPV6_MIN = 1280

# VXLAN's overhead: the inner Ethernet header, and the VXLAN, UDP and IP headers around it.
_HEADERS_IPV4, _HEADERS_IPV6 = 50, 70
WIREGUARD_BYTES = 80
"""WireGuard's overhead over IPv6. As in wg-quick, the same is reserved over IPv4."""


def guest_mtu(members: Iterable[Member]) -> int:
    """The largest guest MTU that fits the links of all these hosts, in bytes."""
    hosts = [*members]
    crosses_wan = len({host.site for host in hosts if not host.witness}) > 1
    plain_bytes = _plain_bytes(hosts, crosses_wan=crosses_wan)
    pairs = combinations((endpoint_of(host) for host in hosts if ENCRYPT_TAG in host.tags), 2)
    return _encrypted_bytes(plain_bytes) if any(starmap(encrypts, pairs)) else plain_bytes


def spanning_mtu(members: Iterable[Member]) -> int:
    """The largest guest MTU between these hosts and another cell."""
    hosts = [host for host in members if not host.witness]
    return _encrypted_bytes(_plain_bytes(hosts, crosses_wan=True))


def _plain_bytes(hosts: Iterable[Member], *, crosses_wan: bool) -> int:
    path_mtu = MTU_USUAL if crosses_wan else 2**16  # a WAN rarely carries the jumbo frames of a LAN
    return min(
        min(int(host.tags.get(MTU_TAG, MTU_USUAL)), path_mtu)
        - (_HEADERS_IPV6 if ":" in host.address else _HEADERS_IPV4)
        for host in hosts
    )


def _encrypted_bytes(plain_bytes: int) -> int:
    fitting_bytes = plain_bytes - WIREGUARD_BYTES
    # Fragmenting some packets is better than guests losing IPv6.
    return max(fitting_bytes, MTU_IPV6_MIN) if plain_bytes >= MTU_IPV6_MIN else fitting_bytes

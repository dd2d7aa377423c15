"""The MTU of the underlay: the links between hosts that carry the networks of VEs."""

from __future__ import annotations

from collections.abc import Iterable

from lucos.overlay.members import Member

MTU_TAG = "mtu"
"""The membership tag in which a host announces the MTU of its link, if it is not the usual one."""
MTU_USUAL = 1500

# VXLAN's overhead: the inner Ethernet header, and the VXLAN, UDP and IP headers around it.
_HEADERS_IPV4, _HEADERS_IPV6 = 50, 70


def guest_mtu(members: Iterable[Member]) -> int:
    """The longest packets of guests that fit the links of all these hosts, in bytes."""
    return min(
        int(member.tags.get(MTU_TAG, MTU_USUAL)) - (_HEADERS_IPV6 if ":" in member.address else _HEADERS_IPV4)
        for member in members
    )

"""Which host should keep a disk's replica. Pure functions."""

from __future__ import annotations

from collections import Counter
from collections.abc import Container, Iterable, Sequence
from enum import IntEnum
from hashlib import blake2b

import msgspec

from lucos.common.errors import Refused
from lucos.images.peer import Peer
from lucos.model.ready import ready
from lucos.model.vm.pools import DEFAULT_POOL

PEERS_MAX, SITE_PEERS = 32, 4
NEAR_S, NEAR_FACTOR = 0.002, 2.0
"""A host ties with the nearest if its distance is at most `NEAR_FACTOR` times as long, plus `NEAR_S`."""


@ready
class Policy(msgspec.Struct, frozen=True, omit_defaults=True):
    """Disks of one `group` (their VM) choose the same host, so that it can run that VM without a copy."""

    other_site: bool = False
    group: str = ""
    pool: str = DEFAULT_POOL
    """The pool for the disk, and for its copies on other hosts."""
    host: str = ""
    """The host that is to take the disk over, and so needs its replica."""


class Rank(IntEnum):
    """Lower is better."""

    WANTED = -1
    GOOD = 0
    WRONG_SITE = 1
    LEAVING = 2
    NONE = 3


def shortlist(peers: Iterable[Peer]) -> list[Peer]:
    """The nearest hosts, the nearest few of each site, and all leaving hosts, ordered by distance."""
    chosen: list[Peer] = []
    by_site = Counter[str]()
    for peer in sorted(peers, key=lambda peer: peer.distance_s):
        if len(chosen) < PEERS_MAX or by_site[peer.site] < SITE_PEERS or peer.leaves:
            chosen.append(peer)
            by_site[peer.site] += not peer.leaves
    return chosen


def rank(peer: Peer | None, site: str, policy: Policy) -> Rank:
    """Rank a host for the replica of a disk at `site`. An unknown host ranks as good."""
    if peer is None:
        return Rank.GOOD
    if peer.leaves:
        return Rank.LEAVING
    if peer.name == policy.host:
        return Rank.WANTED
    return Rank.WRONG_SITE if (peer.site == site) == policy.other_site else Rank.GOOD


def wanted_peer(nearest: Iterable[Peer], site: str, policy: Policy) -> Peer:
    """The policy's `host`. Raises `Refused` if it may not keep the replica."""
    peer = next((it for it in nearest if it.name == policy.host), None)
    if peer is None or peer.leaves or (policy.other_site and peer.site == site):
        raise Refused(f"{policy.host} cannot keep the replica of this disk")
    return peer


def candidates(
    nearest: Sequence[Peer], site: str, policy: Policy, better_than: Rank, failed: Container[str]
) -> list[Peer]:
    """The hosts to ask, in order. The groups of one host spread over its near hosts."""
    limit = min(better_than, Rank.LEAVING)
    ranks = {peer.name: found for peer in nearest if (found := rank(peer, site, policy)) < limit}
    usable = [peer for peer in nearest if peer.name in ranks]

    def order(peer: Peer) -> tuple[bool, Rank, float, bytes]:
        least_s = min(other.distance_s for other in usable if ranks[other.name] == ranks[peer.name])
        far_s = peer.distance_s if peer.distance_s > NEAR_FACTOR * least_s + NEAR_S else 0.0
        lot = blake2b(f"{policy.group} {peer.name}".encode(), digest_size=8).digest() if policy.group else b""
        return peer.name in failed, ranks[peer.name], far_s, lot

    return sorted(usable, key=order)

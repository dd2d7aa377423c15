"""Collects snapshots of all hosts, even those outside the view.

A host asks each host in its view, which in turn asks the hosts up to the next one on the ring. The answers
come back up this tree. Where one is missing, the first host asks again by another route.
"""

from __future__ import annotations

import zlib
from bisect import bisect_left
from collections.abc import Iterable, Mapping
from functools import partial
from itertools import pairwise
from typing import Any

import msgspec

from lucos.actors import Calls, World, address
from lucos.environments.messages import ENVIRONMENTS, HostTold, PartSurveyed, SurveyPart
from lucos.overlay.members import Member
from lucos.overlay.messages import MEMBERSHIP, LookedUp, Lookup
from lucos.overlay.ring import POSITIONS, ring_distance, ring_position
from lucos.overlay.ring_lookup import bare
from lucos.resources.messages import HOST, Snapshot, TakeSnapshot

WHOLE_S, QUICK_S = 2.0, 0.7
# ALL_S allows two rounds, even if one hop of the lookup between them does not answer.
ALL_S, ROUND_S, LOOKUP_S, SHORT_S = 2.9, 1.2, 0.9, 0.4
# Each level of the tree gets less time, so that its answer is back before its parent's deadline.
PATIENCE = 0.7
# How many of a host's eight ring neighbours are reliably correct, even just after host failures.
SURE = 6
PART_BYTES_MAX = 2 * 1024 * 1024
SNAPSHOT_BYTES_MAX = 64 * 1024 * 1024


class Found(msgspec.Struct):
    """The answers so far, and the `silent` and `departed` hosts. `members` has the records of all.

    `told` has the compressed snapshots that other hosts passed on. `gaps` are parts of the ring, after one
    host and before another, that could not be surveyed.
    """

    members: dict[str, Member]
    snapshots: dict[str, Snapshot] = {}
    told: dict[str, bytes] = {}
    silent: dict[str, None] = {}
    departed: dict[str, None] = {}
    gaps: dict[str, str] = {}


def between(names: Iterable[str], after: str, until: str) -> list[str]:
    """The names between `after` and `until` on the ring, in order; all others if the two are equal."""
    start = ring_position(after)
    end = ring_distance(start, ring_position(until)) or POSITIONS
    reach = sorted((ring_distance(start, ring_position(name)), name) for name in names)
    return [name for distance, name in reach if 0 < distance < end]


class Surveyor:
    """Surveys hosts. Its owner sets `members` (the view) and `whole` (whether the view has all hosts)."""

    def __init__(self, world: World, calls: Calls) -> None:
        self._world = world
        self._node = world.node
        self._calls = calls
        self.members: dict[str, Member] = {}
        self.whole = True
        self._ordered = self.members
        self._order: list[str] = []

    async def all_hosts(self, *, quick: bool = False) -> Found:
        until_s = self._world.now_s() + ALL_S
        found = await self._ask_part(self._node, QUICK_S if quick else WHOLE_S if self.whole else ROUND_S)
        again = bool(found.silent or found.gaps) and not (self.whole or quick)
        while again:
            await self._ask_again(found, until_s)
            again = bool(found.gaps) and self._world.now_s() + SHORT_S < until_s
        for node, packed in found.told.items():
            if (snapshot := _unpacked(packed)) is None:
                found.silent[node] = None
            else:
                found.snapshots[node] = snapshot
        return found

    async def some_hosts(self, hosts: Iterable[str]) -> dict[str, Snapshot]:
        """The snapshots of those `hosts` that answer within one round."""
        found = Found({})
        await self._ask(found, hosts, {}, ROUND_S)
        return found.snapshots

    async def part(self, request: SurveyPart) -> PartSurveyed:
        """Survey a part of the ring for another host."""
        found = await self._ask_part(request.until, request.within_s * PATIENCE)
        found.told |= {node: _packed(snapshot) for node, snapshot in found.snapshots.items()}
        snapshots, capacity = [], PART_BYTES_MAX
        for node, packed in found.told.items():
            capacity -= len(packed)
            if capacity >= 0:
                snapshots.append(HostTold(bare(found.members[node]), packed))
            else:
                found.silent[node] = None  # the survey's initiator asks it directly
        silent, departed = (
            tuple(bare(found.members[node]) for node in nodes) for nodes in (found.silent, found.departed)
        )
        return PartSurveyed(request.call_id, tuple(snapshots), silent, departed, found.gaps)

    async def _ask_part(self, until: str, within_s: float) -> Found:
        """Ask the hosts between this one and `until`. If `until` is this host, ask all, itself included."""
        following = self._following(until)
        hosts = [name for name in following if self.members[name].present]
        ends = {} if self.whole else dict(pairwise([*hosts, until]))
        for name in hosts[: SURE - 1]:
            ends.pop(name, None)
        departed = (name for name in following if not self.members[name].present)
        found = Found(dict(self.members), departed=dict.fromkeys(departed))
        asked = sorted([*hosts, self._node]) if until == self._node else hosts
        await self._ask(found, asked, ends, within_s)
        return found

    def _following(self, until: str) -> list[str]:
        """As `between` this host and `until`; the order is kept until the view changes."""
        if self._ordered is not self.members:
            self._ordered, self._order = self.members, between(self.members, self._node, self._node)
        if until == self._node:
            return self._order
        start = ring_position(self._node)
        end = ring_distance(start, ring_position(until))
        count = bisect_left(self._order, end, key=lambda name: ring_distance(start, ring_position(name)))
        return self._order[:count]

    async def _ask(
        self, found: Found, hosts: Iterable[str], ends: Mapping[str, str], within_s: float
    ) -> None:
        """Ask `hosts` for snapshots. Ask each key of `ends` to survey the ring up to its value."""
        questions: dict[str, tuple[str, Any]] = {host: (address(host, HOST), TakeSnapshot) for host in hosts}
        for host, until in ends.items():
            question = partial(SurveyPart, until=until, within_s=within_s)
            questions[f"after {host}"] = address(host, ENVIRONMENTS), question
        replies = await self._calls.replies(questions, within_s)
        for host in hosts:
            if (snapshot := replies[host]) is None:
                found.silent[host] = None
            else:
                found.snapshots[host] = snapshot
                found.silent.pop(host, None)
        for host, until in ends.items():
            part: PartSurveyed | None = replies[f"after {host}"]
            if part is None:
                found.gaps[host] = until
                continue
            records = (*part.silent, *part.departed, *(each.member for each in part.told))
            found.members |= {member.node: self.members.get(member.node, member) for member in records}
            found.told |= {each.member.node: each.snapshot for each in part.told}
            found.silent |= dict.fromkeys(member.node for member in part.silent)
            found.departed |= dict.fromkeys(member.node for member in part.departed)
            found.gaps |= part.gaps

    async def _ask_again(self, found: Found, until_s: float) -> None:
        """Ask the silent hosts again, and the hosts that a lookup finds in the gaps."""
        gaps, found.gaps = found.gaps, {}
        lookups = {host: (MEMBERSHIP, partial(Lookup, key=host)) for host in gaps}
        looked: dict[str, LookedUp | None] = await self._calls.replies(lookups, LOOKUP_S)
        hosts, ends, groups = dict(found.silent), dict[str, str](), list[list[str]]()
        for host, until in gaps.items():
            answer = looked[host]
            holders = {member.node: member for member in answer.holders} if answer else {}
            if not holders:
                found.gaps[host] = until
            elif following := between(holders, host, until):
                hosts |= dict.fromkeys(following)
                # Ask each of them to survey the gap, in case one cannot.
                ends |= dict.fromkeys(following, until)
                groups.append(following)
                found.members = holders | found.members
        left_s = max(SHORT_S, until_s - self._world.now_s())
        await self._ask(found, hosts, ends, min(left_s, ROUND_S * PATIENCE))
        for group in groups:
            if any(host not in found.gaps for host in group):
                for host in group:
                    found.gaps.pop(host, None)


def _packed(snapshot: Snapshot) -> bytes:
    return zlib.compress(msgspec.msgpack.encode(snapshot), 1)


def _unpacked(packed: bytes) -> Snapshot | None:
    """Decode a snapshot from another host; None if it is malformed."""
    try:
        plain = zlib.decompressobj().decompress(packed, SNAPSHOT_BYTES_MAX)
        return msgspec.msgpack.decode(plain, type=Snapshot)
    except (zlib.error, msgspec.MsgspecError, UnicodeDecodeError, RecursionError):
        return None

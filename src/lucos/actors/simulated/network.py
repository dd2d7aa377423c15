"""The simulated network: latency between sites, datagram loss, and possibly asymmetric partitions.

As in the real transport, streams are ordered per pair of hosts and deliver at most once. A message that hits
a partition is either dropped or held, like a TCP stream that recovers. A held message is delivered if the
partition heals within `hold_s`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from random import Random
from typing import NamedTuple

import msgspec


class Link(msgspec.Struct, frozen=True):
    """Round trip between two sites and the fraction of it added as jitter to one way."""

    rtt_ms: float
    jitter: float = 0.1


class _Cut(NamedTuple):
    sources: frozenset[str]
    destinations: frozenset[str]
    oneway: bool


class Network:
    """`listeners` are called after each cut or heal."""

    def __init__(
        self,
        *,
        local: Link | None = None,
        between: Link | None = None,
        loss: float = 0.0,
        hold_s: float = 10.0,
        sites: dict[tuple[str, str], Link] | None = None,
    ) -> None:
        self._local = local or Link(0.5)
        self._between = between or Link(20.0)
        # By pair of sites, in both orders; the other pairs are `local` or `between`.
        self._links = dict(sites or {})
        self.loss = loss
        self.hold_s = hold_s
        self._sites: dict[str, str] = {}
        self.listeners: list[Callable[[], None]] = []
        self._cuts: dict[str, list[_Cut]] = {}  # by source
        self._changing = False
        self._last_arrival_s: dict[tuple[str, str], float] = {}
        self._forgot_s = 0.0

    def place(self, node: str, site: str) -> None:
        self._sites[node] = site

    def cut(self, sources: list[str], destinations: list[str], *, oneway: bool = False) -> None:
        """Nothing passes from any source to any destination, nor back unless `oneway`."""
        cut = _Cut(frozenset(sources), frozenset(destinations), oneway)
        for source in sources:
            self._cuts.setdefault(source, []).append(cut)
        self._tell()

    def heal(self) -> None:
        self._cuts.clear()
        self._tell()

    @contextmanager
    def one_change(self) -> Iterator[None]:
        """Let listeners see only the outcome of several cuts and heals."""
        self._changing = True
        try:
            yield
        finally:
            self._changing = False
        self._tell()

    def scoped(self, hosts: Callable[[], Iterable[str]], listener: Callable[[], None]) -> Callable[[], None]:
        """A listener that skips the cuts of other hosts, which cannot separate two of `hosts`."""
        known: set[_Cut] | None = None

        def changed() -> None:
            nonlocal known
            before, known = known, {cut for host in hosts() for cut in self._cuts.get(host, ())}
            if known != before:
                listener()

        return changed

    def _tell(self) -> None:
        for listener in () if self._changing else self.listeners:
            listener()

    def is_cut(self, a: str, b: str) -> bool:
        cuts = self._cuts
        return a != b and (
            (a in cuts and any(b in cut.destinations for cut in cuts[a]))
            or (b in cuts and any(a in cut.destinations and not cut.oneway for cut in cuts[b]))
        )

    def connects(self, a: str, b: str) -> bool:
        return not (self.is_cut(a, b) or self.is_cut(b, a))

    def rtt_s(self, a: str, b: str) -> float:
        """The round trip without jitter."""
        return 0.0 if a == b else self.link(a, b).rtt_ms / 1000.0

    def link(self, a: str, b: str) -> Link:
        """The latency and jitter between two hosts."""
        ends = (self._sites.get(a, ""), self._sites.get(b, ""))
        link = self._links.get(ends)
        if link is None:
            link = self._links[ends] = self._local if ends[0] == ends[1] else self._between
        return link

    def one_way_s(self, a: str, b: str, random: Random) -> float:
        link = self.link(a, b)
        return link.rtt_ms / 2000.0 * (1.0 + link.jitter * random.random())

    def forget(self, now_s: float) -> None:
        """Drop the streams on which no message is under way, once in a simulated second."""
        if now_s >= self._forgot_s + 1.0:
            self._forgot_s = now_s
            self._last_arrival_s = {ends: at_s for ends, at_s in self._last_arrival_s.items() if at_s > now_s}

    def stream_arrival_s(self, a: str, b: str, now_s: float, random: Random) -> float:
        """When a message sent now on the stream a -> b arrives: never before its predecessor."""
        arrival = max(now_s + self.one_way_s(a, b, random), self._last_arrival_s.get((a, b), 0.0))
        self._last_arrival_s[a, b] = arrival
        return arrival

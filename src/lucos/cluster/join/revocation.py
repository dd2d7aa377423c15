"""Rejects the certificates of removed hosts, which must join again."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Collection, Sequence
from contextlib import suppress

import msgspec
from cryptography import x509

from lucos.api.errors import Removed
from lucos.cluster.authorities import read_authorities
from lucos.cluster.join import removal_notice
from lucos.cluster.join.removal_notice import Notice, Question
from lucos.cluster.pki import CLOCK_SKEW, issued_s, name_of
from lucos.common.clock import now_s, rng, unix_s
from lucos.common.errors import LucError
from lucos.control.controller import Controller
from lucos.control.roster import Removal, Roster, named
from lucos.model.events import EventKind

POLL_S = 10.0
FIRST_READ_S = 2.0
RETRY_S = 0.5
ASKED_MAX = 16
REPEAT_S = 600.0
# Rate limit: anybody can send a notice, and each costs two signature checks.
NOTICE_PAUSE_S = 0.1
RETURN = "luc cluster leave there, then luc cluster join again"

log = logging.getLogger("lucos.joining")


class Exclusion(Controller):
    """Tracks host removals. `refuse(error)` stops this agent; `note(kind, text, subject)` emits an event.

    `inquire(datagram, addresses)` asks other hosts whether this host was removed. Hosts that are not
    `present()` are asked even while the registry answers: a registry recovery may have split them off. While
    the registry is unreachable, `addresses` is empty and the configured hosts are asked.
    """

    name = "host-removals"
    # Until the first read: a removed host must stop before it starts VMs from a stale registry.
    period_s = RETRY_S

    def __init__(
        self,
        node: str,
        address: str,
        certificate: bytes,
        roster: Roster,
        refuse: Callable[[LucError], None],
        note: Callable[[EventKind, str, str], None],
        inquire: Callable[[bytes, Sequence[str]], None] = lambda *_: None,
        present: Callable[[], Collection[str]] = tuple,
    ) -> None:
        super().__init__()
        self._node = node
        read = x509.load_pem_x509_certificate(certificate)
        self._issued_s = issued_s(read)
        self._named = named(read.public_key(), address, read)
        self._roster = roster
        self._refuse = refuse
        self._note = note
        self._inquire, self._present = inquire, present
        self._addresses: dict[str, str] = {}
        self._noticed_s = float("-inf")
        self._removed: dict[str, Removal] = {}
        self._told_s: dict[str, float] = {}
        self._excluded: Removed | None = None
        self._looked = asyncio.Event()

    async def check_this_host(self) -> None:
        """Wait briefly for the first step. Raises `Removed` if this host was removed."""
        with suppress(TimeoutError):
            await asyncio.wait_for(self._looked.wait(), FIRST_READ_S)
        if self._excluded is not None:
            raise self._excluded

    def objection(self, certificate: bytes) -> str:
        """The reason to reject a peer's certificate (PEM), or "" to accept it."""
        read = x509.load_pem_x509_certificate(certificate)
        node = name_of(read)
        removal = self._removed.get(node)
        if removal is None or issued_s(read) > removal.time_s:
            return ""
        self._tell(node)
        return f"{node} was removed from this cluster: {RETURN}"

    def voided(self) -> dict[str, float] | None:
        """By removed host, the latest `not_before` (Unix time) of a revoked certificate; None until read."""
        if not self._looked.is_set():
            return None
        skew_s = CLOCK_SKEW.total_seconds()
        return {node: removal.time_s - skew_s for node, removal in self._removed.items()}

    def serials(self) -> set[str]:
        """The known serial numbers (hexadecimal) of revoked certificates."""
        return {serial for removal in self._removed.values() for serial in removal.serials}

    def told(self, why: str) -> None:
        """Stop because another host reports this one as removed. The local registry may be outdated."""
        if self.running:
            log.warning("another host rejects this host: %s", why)
            self._refuse(self._removal())

    def hear(self, datagram: bytes, source: str, ca: str) -> bytes:
        """Handle an unencrypted datagram from the IP address `source`; returns any reply. `ca` is a path."""
        match removal_notice.decode(datagram):
            case Question(node, since_s):
                removal = self._removed.get(node)
                if removal and removal.address == source and since_s <= removal.time_s:
                    self._tell(node)
                    return removal.notice
            case Notice(node, time_s) as notice if node == self._node and self._issued_s <= time_s:
                if now_s() > self._noticed_s + NOTICE_PAUSE_S:
                    self._noticed_s = now_s()
                    signer = removal_notice.signer_of(notice, read_authorities(ca))
                    if signer and not self.objection(signer):
                        self.told(f"{source} has the notice of its removal")
            case _:
                pass
        return b""

    def _removal(self) -> Removed:
        return Removed(
            f"{self._node} was removed from its cluster",
            hint="luc cluster leave, then luc cluster join again",
        )

    async def step(self) -> None:
        question = msgspec.msgpack.encode(Question(self._node, self._issued_s))
        try:
            if not self._looked.is_set():
                self._addresses = await self._roster.addresses()
            away = self._addresses.keys() - {self._node, *self._present()}
            if asked := rng().sample(sorted(away), min(len(away), ASKED_MAX)):
                self._inquire(question, [self._addresses[host] for host in asked])
            await self._poll()
            self._looked.set()
            self.period_s = POLL_S
        except LucError as error:
            log.info("cannot read the list of removed hosts: %s", error)
            self._inquire(question, ())

    async def _poll(self) -> None:
        before, self._removed = self._removed, await self._roster.removals()
        mine = self._removed.get(self._node)
        if mine is not None and self._issued_s <= mine.time_s:
            await self._roster.came_back(self._node, unix_s())
            self._excluded = self._removal()
            self._refuse(self._excluded)
        elif not self._looked.is_set():
            await self._roster.hold(self._node, self._named)
        for node, removal in self._removed.items():
            # Only the host that did the removal emits the event, and not again after its restart.
            known_s = before[node].back_s if node in before else 0.0
            if removal.by == self._node and self._looked.is_set() and removal.back_s > known_s:
                self._tell(node)

    def _tell(self, node: str) -> None:
        if now_s() > self._told_s.get(node, float("-inf")) + REPEAT_S:
            self._told_s[node] = now_s()
            self._note(EventKind.NODE_REFUSED, f"was removed from the cluster and came back: {RETURN}", node)

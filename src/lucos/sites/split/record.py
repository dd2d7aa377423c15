"""The registry's record of a split, and each host's report."""

from __future__ import annotations

from enum import StrEnum

import msgspec
from msgspec.structs import replace

from lucos.common.plain import listed
from lucos.control.federation.directory import Entry
from lucos.control.maintenance import SPLIT_KEY
from lucos.registry.client import Caller
from lucos.registry.table import OnSplit, Owner, Table

NAMED_MAX = 5


class Phase(StrEnum):
    """Up to `COMMITTED`, a phase starts when all hosts have reported the previous phase."""

    PREPARE = "prepare"
    """The site's hosts make keys. Each side gets image stores."""
    COPY = "copy"
    """Chunks and replicas move to their side."""
    VOTERS = "voters"
    """The site's hosts leave the old etcd."""
    LOCK = "lock"
    """The other agents stop writing the records that move."""
    HOLD = "hold"
    """The site's agents stop with long leases, and its disk services are barred from the registry."""
    VERIFY = "verify"
    """The last chunks are copied. The founder and the deputy save the site's records."""
    COMMITTED = "committed"
    """The site's hosts switch. The old cell keeps the locked records until all hosts have switched."""
    DONE = "done"
    ABORTED = "aborted"

    @property
    def following(self) -> Phase:
        phases = list(Phase)
        return phases[phases.index(self) + 1]

    @property
    def ended(self) -> bool:
        return self in (Phase.DONE, Phase.ABORTED)

    @property
    def undecided(self) -> bool:
        return not self.ended and self is not Phase.COMMITTED


class Place(msgspec.Struct, frozen=True):
    address: str
    membership_port: int
    site: str


class Split(msgspec.Struct, frozen=True):
    """Commit and abort both swap this record. It stays afterwards, for hosts that missed the outcome.

    `leader` is a staying host, and advances the phases. `founder` makes the site's CA and registry.
    `deputy` can replace the founder, unless the site has one host. `id` becomes the id of that registry.
    `names` has the VEs, data disks, trashed images and floating IPs that move; it is set with `Phase.LOCK`.
    `lease_s` is the longest lease that a stopping agent takes. `why` is the cause of an abort.
    """

    id: str
    site: str
    number: int
    moving: dict[str, Place]
    staying: dict[str, Place]
    leader: str
    founder: str
    deputy: str
    phase: Phase = Phase.PREPARE
    names: frozenset[str] = frozenset()
    entry: Entry | None = None
    lease_s: float = 0.0
    why: str = ""

    @property
    def hosts(self) -> set[str]:
        return {*self.moving, *self.staying}

    def side_of(self, host: str) -> dict[str, Place]:
        return self.moving if host in self.moving else self.staying

    def aborted(self, why: str) -> Split:
        return replace(self, phase=Phase.ABORTED, why=why) if self.phase.undecided else self


class Grant(msgspec.Struct, frozen=True):
    """A host's new certificate, and secrets that only that host can decrypt. The deputy gets the CA key."""

    certificate: bytes
    sealed: dict[str, bytes]


class Report(msgspec.Struct, frozen=True):
    """A host has completed the phase `done`. `waiting` says what delays the host.

    A moving host asks for a certificate with `request` and `addresses`. The founder answers with `grants`.
    `records` names the chunks in which the founder passes the site's records to the deputy.
    """

    id: str
    done: Phase | None = None
    waiting: str = ""
    lease_s: float = 0.0
    request: bytes = b""
    addresses: tuple[str, ...] = ()
    entry: Entry | None = None
    grants: dict[str, Grant] = {}
    records: tuple[str, ...] = ()


SPLIT = Table(SPLIT_KEY, Split)
REPORTS = Table("split/host/", Report, owner=Owner.HOST, on_split=OnSplit.STAY)


async def reports_of(agent: Caller, split: Split) -> dict[str, Report]:
    found = {REPORTS.name(record.key): REPORTS.value(record) for record in await REPORTS.records(agent)}
    current = {host: report for host, report in found.items() if report.id == split.id}
    return {host: current.get(host, Report(split.id)) for host in sorted(split.hosts)}


def waiting_for(split: Split, reports: dict[str, Report]) -> list[str]:
    """What delays the current phase, for users."""
    texts = [f"{host}: {report.waiting}" for host, report in reports.items() if report.waiting]
    silent = [
        host for host, report in reports.items() if report.done is not split.phase and not report.waiting
    ]
    return [*texts[:NAMED_MAX], *([f"no report yet from {listed(silent, NAMED_MAX)}"] if silent else [])]

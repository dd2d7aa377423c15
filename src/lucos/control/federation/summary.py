"""A cell's bounded summary of its hosts, VEs and VMs, and the last known state of other cells."""

from __future__ import annotations

import zlib
from collections.abc import Iterable
from hashlib import sha256
from typing import Annotated, TypeVar

import msgspec
from msgspec.structs import replace

from lucos.api.answers import NodeRow, SiteRow, VeRow, VmRow
from lucos.common.errors import Refused
from lucos.control.agent import AgentContext
from lucos.control.federation.directory import DIRECTORY, SITES_MAX, record_name
from lucos.control.federation.link import decode
from lucos.registry.releases import CONFIRMED_PREFIX
from lucos.registry.table import Table

ROWS_MAX = 2000
FAULTS_MAX, FAULT_CHARS_MAX = 20, 400
PACKED_BYTES_MAX = 64 * 1024
UNPACKED_BYTES_MAX = 2 * 2**20

T = TypeVar("T")
Packed = Annotated[bytes, msgspec.Meta(max_length=PACKED_BYTES_MAX)]
_Text = Annotated[str, msgspec.Meta(max_length=FAULT_CHARS_MAX)]


class Fault(msgspec.Struct, frozen=True):
    """A current problem of a cell. It becomes an alert once it has lasted `hold_s`, which then is 0."""

    kind: Annotated[str, msgspec.Meta(pattern=r"^[a-z-]{1,32}\Z")]
    subject: _Text
    text: _Text
    fix: _Text
    hold_s: float


class Summary(msgspec.Struct, frozen=True):
    """`sites` has the full counts. `omitted` counts the rows beyond the bound. `silent` hosts gave no VMs.

    `accounts` has, by VE, the `since_s` of the account that holds the VE.
    """

    sites: Annotated[tuple[SiteRow, ...], msgspec.Meta(max_length=SITES_MAX)] = ()
    hosts: tuple[NodeRow, ...] = ()
    ves: tuple[VeRow, ...] = ()
    vms: tuple[VmRow, ...] = ()
    voters: tuple[str, ...] = ()
    voting: tuple[str, ...] = ()
    omitted: int = 0
    silent: int = 0
    accounts: dict[str, float] = {}
    faults: Annotated[tuple[Fault, ...], msgspec.Meta(max_length=FAULTS_MAX)] = ()

    def without_ves(self, names: frozenset[str]) -> Summary:
        ves = tuple(ve for ve in self.ves if ve.name not in names)
        return replace(self, ves=ves, vms=tuple(vm for vm in self.vms if vm.ve not in names))

    def without_loads(self) -> Summary:
        hosts = (
            NodeRow(host.name, host.site, host.status, host.address, draining=host.draining)
            for host in self.hosts
        )
        vms = (replace(vm, cpu_demand_pct=0.0, cpu_used_pct=0.0, backup="") for vm in self.vms)
        return replace(self, sites=(), hosts=(*hosts,), vms=(*vms,), faults=())


class Received(msgspec.Struct, frozen=True):
    """Times in records are Unix times by this cell's clock."""

    summary: Packed
    heard_s: float


class Confirmed(msgspec.Struct, frozen=True):
    """The summary with this `digest` was still current at `heard_s`. Alerts read its `faults` from here."""

    digest: bytes
    heard_s: float
    faults: tuple[Fault, ...] = ()
    upgraded: bool = False


class Outage(msgspec.Struct, frozen=True):
    """Each exchange with `cell` has failed from `failed_s` to `tried_s`. Others run its `recovered` VEs."""

    cell: str
    failed_s: float
    error: str
    recovered: frozenset[str] = frozenset()
    tried_s: float = 0.0


class State(msgspec.Struct, frozen=True):
    """`summary` is None if the cell has never answered. `failed_s` is 0 if the last exchange succeeded."""

    summary: Summary | None = None
    heard_s: float = 0.0
    failed_s: float = 0.0
    error: str = ""


SUMMARIES = Table("sites/summary/", Received)
EXCHANGER = Table("sites/exchanger", bytes)
CONFIRMED = Table(CONFIRMED_PREFIX, Confirmed)
OUTAGES = Table("sites/outage/", Outage)


def pack(summary: Summary, rows_max: int = ROWS_MAX) -> bytes:
    """Compress a summary, and omit rows until it fits."""
    hosts, ves, vms = summary.hosts, summary.ves, summary.vms
    omitted = sum(len(rows[rows_max:]) for rows in (hosts, ves, vms))
    cut = replace(summary, hosts=hosts[:rows_max], ves=ves[:rows_max], vms=vms[:rows_max], omitted=omitted)
    cut = replace(
        cut, accounts={vm.ve: summary.accounts[vm.ve] for vm in cut.vms if vm.ve in summary.accounts}
    )
    packed = zlib.compress(text := msgspec.json.encode(replace(cut, sites=summary.sites[:SITES_MAX])))
    fits = len(packed) <= PACKED_BYTES_MAX and len(text) <= UNPACKED_BYTES_MAX
    return packed if fits or not rows_max else pack(summary, rows_max // 2)


def digest_of(packed: bytes) -> bytes:
    return sha256(packed).digest()


def unpack(packed: bytes) -> Summary:
    try:
        return decode(zlib.decompressobj().decompress(packed, UNPACKED_BYTES_MAX), Summary)
    except zlib.error as error:
        raise Refused(f"a site's summary is malformed: {error}") from None


async def last_known(agent: AgentContext, cells: Iterable[str] | None = None) -> dict[str, State]:
    """The stored state of `cells`, by default of all other cells. Raises `Unreachable`."""
    if (copy := await DIRECTORY.get(agent)) is None:
        return {}
    names = sorted((copy.numbers.keys() - {copy.me}).intersection(copy.numbers if cells is None else cells))
    prefix = record_name(copy.numbers[names[0]]) if len(names) == 1 else ""

    async def read(table: Table[T]) -> dict[str, T]:
        return {table.name(record.key): table.value(record) for record in await table.records(agent, prefix)}

    outages, summaries, confirmations = await read(OUTAGES), await read(SUMMARIES), await read(CONFIRMED)

    def state_of(cell: str) -> State:
        name, state = record_name(copy.numbers[cell]), State()
        if received := summaries.get(name):
            state = State(unpack(received.summary), received.heard_s)
            confirmed = confirmations.get(name)
            if confirmed and confirmed.digest == digest_of(received.summary):
                state = replace(state, heard_s=confirmed.heard_s)
        if not (outage := outages.get(name)):
            return state
        summary = state.summary and state.summary.without_ves(outage.recovered)
        return State(summary, state.heard_s, outage.failed_s, outage.error)

    return {name: state_of(name) for name in names}

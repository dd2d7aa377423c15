"""The registry's records of invitations, host names and removals."""

from __future__ import annotations

import itertools
from collections.abc import Container, Iterable
from contextlib import suppress
from functools import partial
from hashlib import sha256

import msgspec
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric.types import CertificatePublicKeyTypes
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

import lucos
from lucos.actors.ports import Record
from lucos.common.clock import unix_s
from lucos.common.errors import AlreadyExists, Refused
from lucos.common.releases import PREVIOUS_RELEASE
from lucos.environments.publishing.ports import NUMBERS
from lucos.model.ready import ready
from lucos.overlay.members import Member, Status
from lucos.registry.client import (
    NO_WRITE,
    Caller,
    NoWrite,
    compare_and_swap,
    find_record,
    overwrite,
    put,
    retry_conflicts,
)
from lucos.registry.encoding import DamagedRecord
from lucos.registry.releases import MEMBER_PREFIX, hosts_before
from lucos.registry.table import OnSplit, Owner, Table, Tables
from lucos.resources.cpu_models import PLATFORM_SET, PlatformSet
from lucos.resources.ownership import HOSTS

KEPT_S = 24 * 3600.0
"""How long an expired invitation is kept, so that the error can say that it expired."""
JOINING_S = 120.0
SERIALS_MAX = 32
"""Serial numbers kept per host name. Older certificates have expired, or their CA is retired."""


@ready
class Invitation(msgspec.Struct, frozen=True):
    """An invitation by `node`. Valid until `until_s` (Unix time), while `authority` is the active CA."""

    until_s: float
    node: str
    authority: str = ""
    tags: tuple[str, ...] = ()


INVITATIONS = Table("invitation/", Invitation)


class Progress(msgspec.Struct, frozen=True):
    """The key rotation `step` that a host has completed (0: none), and any `trouble` that blocks the host."""

    step: int = 0
    trouble: str = ""


@ready
class Named(msgspec.Struct, frozen=True):
    """The owner of a host name: the SHA-256 of its public key, and its agent's address.

    `serials` are the numbers (hexadecimal) of the certificates that it had under the name.
    `release` is the version that its agent last reported. Read it with `release_of`.
    `admitted_s` is the Unix time of the join, until the host's agent first reports its `progress`.
    """

    key: str
    address: str
    serials: tuple[str, ...] = ()
    progress: Progress | None = None
    witness: bool | msgspec.UnsetType = msgspec.UNSET
    admitted_s: float | msgspec.UnsetType = msgspec.UNSET
    release: str | msgspec.UnsetType = msgspec.UNSET

    @property
    def is_joining(self) -> bool:
        """Whether the host's services are still starting, so that its silence is no fault."""
        return self.admitted_s is not msgspec.UNSET and abs(unix_s() - self.admitted_s) < JOINING_S


NAMES = Table(MEMBER_PREFIX, Named, owner=Owner.HOST, on_split=OnSplit.DIVIDE)


def named(public: CertificatePublicKeyTypes, address: str, *certificates: x509.Certificate) -> Named:
    content = public.public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo)
    serials = tuple(f"{certificate.serial_number:x}" for certificate in certificates)
    return Named(sha256(content).hexdigest(), address, serials, witness=False, release=lucos.__version__)


@ready
class Removal(msgspec.Struct, frozen=True):
    """Revokes the certificates issued for a name until `time_s` (Unix time); `serials` lists the known ones.

    `by` is the host that did the removal. `back_s` is when the removed host last tried to connect. The
    removed host gets the `notice` (see `removal_notice`) if it asks from its `address`.
    """

    time_s: float
    by: str
    back_s: float = 0.0
    serials: tuple[str, ...] = ()
    address: str = ""
    notice: bytes = b""


REMOVED = Table("removed/", Removal, on_split=OnSplit.COPY, backed_up=True)


class Roster:
    """Reads and writes membership records. Methods raise `Unreachable` if that fails."""

    def __init__(self, caller: Caller, tables: Tables) -> None:
        self._caller, self._tables = caller, tables
        self.outdated: list[str] = []
        """The last result of `read_outdated`."""
        self.unrecorded: list[str] = []
        """Hosts of 0.1.0 that have had a lease. They have no record here, and gossip does not show them."""

    async def invite(self, public: bytes, invitation: Invitation, now_s: float) -> None:
        """Record an invitation, and delete those that expired over `KEPT_S` ago."""
        for record in await INVITATIONS.records(self._caller):
            if INVITATIONS.value(record).until_s + KEPT_S < now_s:
                await self.put(record.key, None, record)
        await self.put(INVITATIONS.key(public.hex()), invitation, None)

    async def invitation(self, public: bytes) -> Invitation | None:
        return await INVITATIONS.get(self._caller, public.hex())

    async def last_invitation(self, node: str) -> float:
        """The latest expiry (Unix time) of the invitations by `node`; 0 if there are none."""
        found = await INVITATIONS.values(self._caller)
        return max((each.until_s for each in found if each.node == node), default=0.0)

    async def claim(self, node: str, named: Named) -> None:
        """Reserve a host name for a public key. Raises `AlreadyExists` if another key owns the name."""

        def claimed(old: Named | None) -> Named:
            if old is not None and old.key != named.key:
                raise taken(node, old.address)
            return _merged(old, named)

        busy = Refused(f"several hosts join as {node} at this moment", hint="give each a name: --host NAME")
        await compare_and_swap(self._caller, NAMES.key(node), Named, claimed, contended=busy)

    async def hold(self, node: str, named: Named) -> None:
        """Record the owner of a name. This also covers hosts whose certificate was made by hand."""
        record = await NAMES.record(self._caller, node)
        old = NAMES.value(record) if record else None
        named = _merged(old, named)
        if old is None or (old != named and old.progress is None):  # else the host itself will `report`
            await self.put(NAMES.key(node), named, record)
        elif old.release != named.release:
            upgraded = msgspec.structs.replace(old, release=named.release, witness=named.witness)
            await self.put(NAMES.key(node), upgraded, record)

    async def report(self, node: str, named: Named) -> bool:
        """Store a member's current public key and rotation progress. Returns whether they are stored."""
        record = await NAMES.record(self._caller, node)
        if record is None:
            return False
        named = _merged(NAMES.value(record), named)
        return NAMES.value(record) == named or await self.put(record.key, named, record)

    async def progress(self) -> dict[str, Progress | None]:
        """A consistent snapshot of every member's key rotation progress."""
        return {node: host.progress for node, host in (await self.hosts()).items()}

    async def remove(self, node: str, by: str, now_s: float, notice: bytes = b"") -> None:
        """Delete the host's records, revoke its certificate and free its name.

        New VMs then need not be compatible with the host, and its VMs stop waiting for it. Each step is
        idempotent. The revocation comes late, because it cuts off a host that is removing itself.
        """
        for table in self._tables:
            if table.owner is Owner.HOST and table not in (HOSTS, NAMES):
                await table.delete(self._caller, node)
        if platforms := await PLATFORM_SET.record(self._caller):
            await overwrite(self._caller, platforms.key, PlatformSet(), platforms.version)
        await NUMBERS.update(self._caller, "", lambda numbers: numbers and numbers.without({node}))
        # The VM list is only emptied, since its record has the host's lease.
        await compare_and_swap(
            self._caller, HOSTS.key(node), bytes, lambda vms: NO_WRITE if vms is None else b""
        )
        if not await retry_conflicts(partial(self._revoke, node, by, now_s, notice)):
            raise Refused(f"others keep changing the record of {node}", hint="repeat the command")

    async def _revoke(self, node: str, by: str, now_s: float, notice: bytes) -> bool:
        """Returns False if the name's record has changed meanwhile: it may list another certificate."""
        name = await NAMES.record(self._caller, node)
        owner = NAMES.value(name) if name else Named("", "")

        def revoked(before: Removal | None) -> Removal | NoWrite:
            earlier = before or Removal(0.0, "")
            if earlier.notice and name is None:  # the host could not verify a notice with newer keys
                return NO_WRITE
            serials, address = _joined(earlier.serials, owner.serials), owner.address or earlier.address
            return Removal(now_s, by, 0.0, serials, address, notice)

        busy = Refused(f"{node} is being removed by others, too", hint="luc host ls shows whether it is gone")
        await compare_and_swap(self._caller, REMOVED.key(node), Removal, revoked, contended=busy)
        return name is None or await self.put(name.key, None, name)

    async def knows(self, node: str) -> bool:
        return await NAMES.record(self._caller, node) is not None

    async def hosts(self) -> dict[str, Named]:
        """The hosts that joined and were not removed."""
        return {NAMES.name(record.key): NAMES.value(record) for record in await NAMES.records(self._caller)}

    async def older_than(self, release: str) -> list[str]:
        """The hosts, running or not, that have not reached `release`."""
        return await hosts_before(self._caller, release)

    async def read_outdated(self) -> list[str]:
        """The hosts whose release is too old to run beside this one."""
        holders = {HOSTS.name(record.key): record.holder for record in await HOSTS.records(self._caller)}
        hosts = await self.hosts()
        known = {*hosts, *await self.removals()}
        self.unrecorded = sorted(holders.keys() - known) if known else []
        running = [host for host in self.unrecorded if holders[host]]
        self.outdated = await self.older_than(PREVIOUS_RELEASE) + running
        return self.outdated

    async def witnesses(self) -> set[str]:
        """The hosts that joined as witnesses. Unlike a gossip tag, this ignores their agent.toml."""
        return {node for node, host in (await self.hosts()).items() if host.witness}

    async def addresses(self) -> dict[str, str]:
        """The address of each host that joined and was not removed, whether it runs or not."""
        return {node: host.address for node, host in (await self.hosts()).items()}

    async def removals(self) -> dict[str, Removal]:
        """The removals, by host name."""
        records = await REMOVED.records(self._caller)
        return {REMOVED.name(record.key): REMOVED.value(record) for record in records}

    async def came_back(self, node: str, now_s: float) -> None:
        """Record that a removed host tried to connect."""
        record = await REMOVED.record(self._caller, node)
        if record is not None:
            removal = msgspec.structs.replace(REMOVED.value(record), back_s=now_s)
            await self.put(record.key, removal, record)

    async def record(self, key: str) -> Record | None:
        return await find_record(self._caller, key)

    async def put(self, key: str, content: object, old: Record | None) -> bool:
        """Replace `old`, or delete it if `content` is None. Returns False if it has changed meanwhile."""
        return await put(self._caller, key, content, old.version if old else 0)


def is_joining(record: Record) -> bool:
    with suppress(DamagedRecord):  # that must not stop the alerts
        return NAMES.value(record).is_joining
    return False


def forgotten(names: Iterable[Record], met: Container[str]) -> tuple[Member, ...]:
    """Registered hosts not in `met`, as dead members. Gossip drops them after an hour, or at a restart."""
    return tuple(
        Member(node, NAMES.value(record).address, 0, 0, status=Status.DEAD)
        for record in names
        if (node := NAMES.name(record.key)) not in met and not is_joining(record)
    )


def taken(node: str, address: str) -> AlreadyExists:
    return AlreadyExists(
        f"another host is called {node} already: the one at {address}",
        hint=f"choose a name with --host NAME; if that host is permanently lost: luc host rm {node}",
    )


def _merged(old: Named | None, named: Named) -> Named:
    """Keep the earlier serial numbers. A witness stays a witness, whatever it reports."""
    old = old or Named("", "")
    serials = _joined(old.serials, named.serials)
    if named.progress is None and named.admitted_s is msgspec.UNSET:
        named = msgspec.structs.replace(named, admitted_s=old.admitted_s)
    return msgspec.structs.replace(named, serials=serials, witness=old.witness or named.witness)


def _joined(*serials: tuple[str, ...]) -> tuple[str, ...]:
    return tuple(dict.fromkeys(itertools.chain(*serials)))[-SERIALS_MAX:]

"""A host's index of the ownership records that may name the host, so that it need not read all of them.

The host adds a VM to its index before it adds itself to the VM's record. Fencing does not depend on the
index: the index only finds the records of VMs that are gone.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from functools import partial

import msgspec
from msgspec.structs import replace

from lucos.actors import Calls, World, perform
from lucos.actors.conversation import success, together
from lucos.common.errors import LucError, RegistryFailed
from lucos.registry.client import retry_conflicts
from lucos.registry.encoding import DamagedRecord
from lucos.registry.table import OnSplit, Owner, Table
from lucos.resources.ownership import HOSTS, VMS, Claim, naming

READS_AT_ONCE = 8
SPARE_ENTRIES = 32
KEPT_S = 900.0
"""How long an unused entry stays. etcd refuses a delayed write of the VM's record before that."""


class Claimed(msgspec.Struct, frozen=True):
    """The index is complete if `host_version` is the version of the host's record.

    Each agent rewrites that record before it claims VMs. An agent of an earlier release keeps no index, and
    so leaves `host_version` behind.
    """

    vms: tuple[str, ...] = ()
    host_version: int = 0


CLAIMED = Table("claimed/", Claimed, owner=Owner.HOST, on_split=OnSplit.STAY)


class ClaimIndex:
    def __init__(self, world: World, calls: Calls) -> None:
        self._world, self._calls = world, calls
        self._used_s: dict[str, float] = {}  # by VM
        self._stored: set[str] = set()
        self._last: tuple[Claimed, int] | None = None  # the last write and its version, which save a read
        self._dropped: set[str] = set()
        self._host_version = 0  # to store with the next write, unless 0
        self._waiting: list[Callable[[LucError | None], None]] = []
        self._batch: list[Callable[[LucError | None], None]] = []  # these wait for the write under way
        self._sent: set[str] = set()  # the VMs that it adds
        self._writing = False
        self._prune_above = SPARE_ENTRIES

    def host_created(self) -> None:
        """The host has just created its record, so no ownership record names the host yet."""
        self._host_version = 1
        self._last = self._last or (Claimed(), 0)  # a guess, which the write checks

    async def host_rewritten(self) -> None:
        """Count a write of the host's record. After a failure, the index is rebuilt."""
        with suppress(LucError):
            await CLAIMED.update(self._calls, self._world.node, _counted)

    def forget_stored(self) -> None:
        """The registry may have been restored from a backup."""
        self._stored, self._last = set(), None

    async def add(self, vm: str) -> None:
        self._used_s[vm] = self._world.now_s()
        if len(self._used_s) > self._prune_above:
            self._prune_above = 2 * len(self._used_s)
            perform(self._prune())
        if vm in self._sent:
            await success(self._batch.append)
        if vm not in self._stored:
            await success(self._store)

    async def claims(self) -> dict[str, Claim]:
        """The ownership records that name this host, by VM."""
        calls, here, now_s = self._calls, self._world.node, self._world.now_s()
        await success(self._store)
        found, rebuilt_version = await read_claims(calls, here)
        if rebuilt_version is not None:
            self._host_version = rebuilt_version
        self._used_s |= dict.fromkeys(found, self._world.now_s())
        self._drop({vm for vm, used_s in self._used_s.items() if used_s < now_s - KEPT_S})
        if self._host_version or self._dropped:
            self._store(lambda _error: None)
        return found

    async def _prune(self) -> None:
        with suppress(LucError):
            await self.claims()

    def _drop(self, vms: set[str]) -> None:
        self._used_s = {vm: used_s for vm, used_s in self._used_s.items() if vm not in vms}
        self._stored -= vms
        self._dropped |= vms
        self._prune_above = 2 * len(self._used_s) + SPARE_ENTRIES

    def _store(self, then: Callable[[LucError | None], None]) -> None:
        self._waiting.append(then)
        if not self._writing:
            perform(self._write_batches())

    async def _write_batches(self) -> None:
        """One write serves all VMs that were added during the previous write."""
        self._writing = True
        while self._waiting:
            self._batch, self._waiting, failure = self._waiting, [], None
            self._sent = self._used_s.keys() - self._stored
            try:
                await self._write()
            except LucError as error:
                failure = error
            self._sent = set()
            for then in self._batch:
                then(failure)
        self._writing = False

    async def _write(self) -> None:
        host_version, self._host_version = self._host_version, 0
        dropped, self._dropped = self._dropped, set()

        async def attempt() -> bool:
            last, self._last = self._last, None
            before, version = last or await _read(self._calls, self._world.node)
            self._used_s = dict.fromkeys({*before.vms} - dropped, self._world.now_s()) | self._used_s
            after = Claimed(tuple(sorted(self._used_s)), host_version or before.host_version)
            if written := await CLAIMED.put(self._calls, self._world.node, after, version):
                self._stored, self._last = {*after.vms} - self._dropped, (after, version + 1)
            return written

        if not await retry_conflicts(attempt):
            raise RegistryFailed(f"registry: others kept changing {CLAIMED.key(self._world.node)}")


async def read_claims(calls: Calls, node: str) -> tuple[dict[str, Claim], int | None]:
    """The ownership records that name a host, by VM.

    An incomplete index costs a read of all records. The second result is then the host record's version.
    """
    (index, _), host = await _read(calls, node), await HOSTS.record(calls, node)
    if host and index.host_version == host.version:
        records = await together([partial(VMS.record, calls, vm) for vm in index.vms], READS_AT_ONCE)
        return naming(node, filter(None, records)), None
    return naming(node, await VMS.records(calls)), host.version if host else 0


async def _read(calls: Calls, node: str) -> tuple[Claimed, int]:
    """The index and its version. A damaged index counts as incomplete."""
    if (record := await CLAIMED.record(calls, node)) is None:
        return Claimed(), 0
    try:
        return CLAIMED.value(record), record.version
    except DamagedRecord:
        return Claimed(), record.version


def _counted(index: Claimed | None) -> Claimed | None:
    return replace(index, host_version=index.host_version + 1) if index and index.host_version else index

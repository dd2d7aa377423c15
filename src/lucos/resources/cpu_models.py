"""Chooses for new VMs a CPU model that all hosts of a vendor offer, and a machine type that all offer.

The registry keeps the platforms of absent hosts too, so new VMs can move there later.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import msgspec
from msgspec.structs import replace

from lucos.actors import Calls, Reply, World, perform
from lucos.actors.ports import REGISTRY, RegistryReply
from lucos.common.errors import LucError
from lucos.model import Node, Platform, Resources, VmSpec, shared
from lucos.overlay.members import Status
from lucos.overlay.messages import MEMBERSHIP, MembersChanged, Watch
from lucos.registry.client import NO_WRITE, NoWrite, compare_and_swap, in_batches, read
from lucos.registry.encoding import decode, failure, record_of, write
from lucos.registry.table import Table

PLATFORMS = Table("platform/", Node)
TIMEOUT_S = 2.0
ARRIVAL_S, CHECK_S = 120.0, 15.0
"""Hosts of 0.3.0 and earlier write only their own record. So the hosts that see a host arrive copy its
platform to the set: for `ARRIVAL_S`, at each start and every `CHECK_S`."""


class PlatformSet(msgspec.Struct, frozen=True):
    """The distinct platforms of all hosts, so that a start need not read a record for each host.

    Each host adds its own. A host's change or removal resets the set, and the next start completes it.
    """

    platforms: tuple[Platform, ...] = ()
    complete: bool = False


PLATFORM_SET = Table("platforms", PlatformSet)


def _only(reply: RegistryReply, table: Table[Any]) -> RegistryReply:
    return replace(reply, records=tuple(it for it in reply.records if table.owns(it.key)))


class Platforms:
    """The platforms as seen from `node`. A host without a machine type leaves VMs unchanged."""

    def __init__(self, world: World, calls: Calls, node: Node) -> None:
        self._world, self._calls = world, calls
        self._here = node.platform
        self._mine = Node(node.name, Resources(), platform=node.platform)
        self._reported = not node.platform.machine
        self._changed = False
        self._others: tuple[Platform, ...] = ()
        self._arrived_s: dict[str, float] = {}
        self._check_s = 0.0
        if node.platform.machine:
            world.send(MEMBERSHIP, Watch())

    def members_changed(self, message: MembersChanged) -> None:
        arrived = (change.node for change in message.changed if change.after == Status.ALIVE)
        self._arrived_s |= dict.fromkeys(arrived, self._world.now_s())

    def tell(self) -> None:
        """Write this host's platform to the registry, once per agent start."""
        if not self._reported:
            self._reported = True
            perform(self._report())
        elif self._arrived_s and self._world.now_s() >= self._check_s:
            self._check_s = self._world.now_s() + CHECK_S
            perform(self._read_others())

    async def _report(self) -> None:
        def replaced(before: Node | None) -> Node:
            self._changed |= before is not None and before.platform != self._here
            return self._mine

        def added(before: PlatformSet | None) -> PlatformSet | NoWrite:
            if before is None or self._changed:
                return PlatformSet((self._here,))
            known = self._here in before.platforms
            return NO_WRITE if known else PlatformSet((*before.platforms, self._here), before.complete)

        try:
            await PLATFORMS.update(self._calls, self._mine.name, replaced)
            await compare_and_swap(self._calls, PLATFORM_SET.prefix, PlatformSet, added)
            await self._read_others()
        except LucError:
            self._reported = False

    def trace(self, spec: VmSpec, source: str, then: Callable[[VmSpec], None]) -> None:
        """Fill in the vendor of a VM that wants to move here. A `source` of an earlier release names none."""
        if spec.vendor or not self._here.vendor:
            then(spec)
            return

        def answered(reply: RegistryReply | None) -> None:
            vendors = (host.platform.vendor for host in decode(reply, Node)[0] if host.name == source)
            then(replace(spec, vendor=next(vendors, "")))

        read(self._calls, PLATFORMS.key(source), answered, TIMEOUT_S, exact=True)

    def settle(self, spec: VmSpec, then: Callable[[VmSpec], None]) -> None:
        """Fill in the CPU model and machine type of a VM that starts here, if its spec has none."""
        if not self._here.machine or spec.adopted or (spec.cpu_model and spec.machine):
            then(spec)
            return

        async def settled() -> None:
            await self._read_others()
            cpu_model, machine = shared(self._here, self._others)
            then(replace(spec, cpu_model=spec.cpu_model or cpu_model, machine=spec.machine or machine))

        perform(settled())

    async def _read_others(self) -> None:
        """A failure keeps the platforms of the last read."""
        key, now_s = PLATFORM_SET.prefix, self._world.now_s()
        asked = enumerate(in_batches([key, *map(PLATFORMS.key, self._arrived_s)], exact=True))
        replies = await self._calls.replies({str(at): (REGISTRY, each) for at, each in asked}, TIMEOUT_S)
        if failure(first := replies["0"]):
            return
        reply, replies["0"] = _only(first, PLATFORM_SET), _only(first, PLATFORMS)
        known = next(iter(decode(reply, PlatformSet)[0]), PlatformSet())
        hosts = [*replies.values()] if known.complete else [await self._read(PLATFORMS.prefix)]
        if (failed := any(map(failure, hosts))) and not known.complete:
            return
        listed = (host.platform for each in hosts for host in decode(each, Node)[0])
        self._others = tuple(dict.fromkeys((*known.platforms, *listed)))
        if (completed := PlatformSet(self._others, complete=True)) != known:
            version = record.version if (record := record_of(reply, key)) else 0
            self._calls.ask(REGISTRY, write(key, completed, version), TIMEOUT_S, lambda _reply: None)
        elif not failed:
            self._arrived_s = {
                host: at_s for host, at_s in self._arrived_s.items() if now_s < at_s + ARRIVAL_S
            }

    def _read(self, prefix: str) -> Reply[RegistryReply | None]:
        return Reply(lambda then: read(self._calls, prefix, then, TIMEOUT_S))

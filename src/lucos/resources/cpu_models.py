"""Chooses for new VMs a CPU model that all hosts of a vendor offer, and a machine type that all offer.

The registry keeps the platforms of absent hosts too, so new VMs can move there later.
"""

from __future__ import annotations

from collections.abc import Callable

import msgspec
from msgspec.structs import replace

from lucos.actors import Calls, Reply, perform
from lucos.actors.ports import REGISTRY, RegistryReply
from lucos.common.errors import LucError
from lucos.model import Node, Platform, Resources, VmSpec, shared
from lucos.registry.client import NO_WRITE, NoWrite, compare_and_swap, read
from lucos.registry.encoding import decode, failure, record_of, write
from lucos.registry.table import Owner, Table

PLATFORMS = Table("platform/", Node, owner=Owner.HOST)
TIMEOUT_S = 2.0


class PlatformSet(msgspec.Struct, frozen=True):
    """The distinct platforms of all hosts, so that a start need not read a record for each host.

    Each host adds its own. A host's change or removal resets the set, and the next start completes it.
    """

    platforms: tuple[Platform, ...] = ()
    complete: bool = False


PLATFORM_SET = Table("platforms", PlatformSet)


class Platforms:
    """The platforms as seen from `node`. A host without a machine type leaves VMs unchanged."""

    def __init__(self, calls: Calls, node: Node) -> None:
        self._calls = calls
        self._here = node.platform
        self._mine = Node(node.name, Resources(), platform=node.platform)
        self._reported = not node.platform.machine
        self._changed = False
        self._others: tuple[Platform, ...] = ()

    def tell(self) -> None:
        """Write this host's platform to the registry, once per agent start."""
        if not self._reported:
            self._reported = True
            perform(self._report())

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
        key = PLATFORM_SET.prefix
        if failure(reply := await self._read(key, exact=True)):
            return
        known = next(iter(decode(reply, PlatformSet)[0]), PlatformSet())
        if known.complete:
            self._others = known.platforms
        elif not failure(hosts := await self._read(PLATFORMS.prefix)):
            listed = (host.platform for host in decode(hosts, Node)[0])
            self._others = tuple(dict.fromkeys((*known.platforms, *listed)))
            completed = PlatformSet(self._others, complete=True)
            version = record.version if (record := record_of(reply, key)) else 0
            self._calls.ask(REGISTRY, write(key, completed, version), TIMEOUT_S, lambda _reply: None)

    def _read(self, prefix: str, *, exact: bool = False) -> Reply[RegistryReply | None]:
        return Reply(lambda then: read(self._calls, prefix, then, TIMEOUT_S, exact=exact))

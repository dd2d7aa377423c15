"""Chooses for new VMs a CPU model that all hosts of a vendor offer, and a machine type that all offer.

The registry keeps the platforms of absent hosts too, so new VMs can move there later.
"""

from __future__ import annotations

from collections.abc import Callable

import msgspec

from lucos.actors import Calls
from lucos.actors.ports import RegistryReply
from lucos.common.errors import LucError
from lucos.model import Node, Platform, Resources, VmSpec, shared
from lucos.registry.client import read
from lucos.registry.encoding import decode, failure
from lucos.registry.table import Table

PLATFORMS = Table("platform/", Node)
TIMEOUT_S = 2.0


class Platforms:
    """The platforms as seen from `node`. A host without a machine type leaves VMs unchanged."""

    def __init__(self, calls: Calls, node: Node) -> None:
        self._calls = calls
        self._here = node.platform
        self._mine = Node(node.name, Resources(), platform=node.platform)
        self._reported = not node.platform.machine
        self._others: tuple[Platform, ...] = ()

    def tell(self) -> None:
        """Write this host's platform to the registry, once per agent start."""
        if self._reported:
            return

        def on_done(error: LucError | None, _node: Node | None) -> None:
            self._reported = error is None

        self._reported = True
        PLATFORMS.update_then(self._calls, self._mine.name, lambda _: self._mine, on_done)

    def trace(self, spec: VmSpec, source: str, then: Callable[[VmSpec], None]) -> None:
        """Fill in the vendor of a VM that wants to move here. A `source` of an earlier release names none."""
        if spec.vendor or not self._here.vendor:
            then(spec)
            return

        def answered(reply: RegistryReply | None) -> None:
            vendors = (host.platform.vendor for host in decode(reply, Node)[0] if host.name == source)
            then(msgspec.structs.replace(spec, vendor=next(vendors, "")))

        read(self._calls, PLATFORMS.key(source), answered, TIMEOUT_S)

    def settle(self, spec: VmSpec, then: Callable[[VmSpec], None]) -> None:
        """Fill in the CPU model and machine type of a VM that starts here, if its spec has none."""
        if not self._here.machine or spec.adopted or (spec.cpu_model and spec.machine):
            then(spec)
            return

        def answered(reply: RegistryReply | None) -> None:
            if not failure(reply):
                self._others = tuple(host.platform for host in decode(reply, Node)[0])
            cpu_model, machine = shared(self._here, self._others)
            then(
                msgspec.structs.replace(
                    spec, cpu_model=spec.cpu_model or cpu_model, machine=spec.machine or machine
                )
            )

        read(self._calls, PLATFORMS.prefix, answered, TIMEOUT_S)

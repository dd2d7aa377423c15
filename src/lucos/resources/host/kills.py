"""The VMs that a host kills without an order, because the guest hangs or its disk is gone."""

from __future__ import annotations

from lucos.actors import Calls, World
from lucos.model.events import EventKind
from lucos.resources.host.inventory import Inventory
from lucos.resources.leases import end_here

ENDS = ("left", "stopped", "crashed", "rebooted")
"""The changes of a domain that end a boot of its guest."""


class Kills:
    """A killed VM counts as crashed, as the reconciler takes any other end for a guest's power-off."""

    def __init__(self, world: World, calls: Calls, inventory: Inventory) -> None:
        self._world, self._calls, self._inventory = world, calls, inventory
        self._ending: set[str] = set()

    def fail(self, vm: str, why: str) -> None:
        """Kill a VM that cannot continue here, unless it migrates."""
        if (sample := self._inventory.get(vm)) and not (sample.migrating or sample.incoming):
            if vm not in self._ending:
                self._world.emit(EventKind.VM_CRASHED, vm, why)
            self.end(vm)

    def end(self, vm: str) -> None:
        if self._inventory.get(vm):
            self._ending.add(vm)
        end_here(self._world, self._calls, vm)

    def changed(self, vm: str, change: str) -> str:
        """Returns "crashed" if the change is the result of `end`."""
        if change not in ENDS or vm not in self._ending:
            return ""
        self._ending.discard(vm)
        return "crashed"

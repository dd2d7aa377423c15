"""Events for unexpected changes, such as a VM that crashes or a hypervisor that disconnects."""

from __future__ import annotations

from lucos.actors import World
from lucos.actors.ports import DISK_FAILED, DISK_RECOVERED, SWITCHED_OFF, DomainChanged
from lucos.model.events import EventKind
from lucos.resources.host.inventory import Inventory
from lucos.resources.messages import DriveMeasured


class Risks:
    """Emits an event when a local VM's replication becomes degraded, and when it recovers."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._reported: set[str] = set()

    def tell(self, reading: DriveMeasured, inventory: Inventory) -> None:
        # A VM that is starting may be about to get its replica.
        at_risk = {vm for vm in reading.at_risk if inventory.get(vm)}
        for vm in sorted(at_risk - self._reported):
            self._world.emit(EventKind.VM_AT_RISK, vm, f"at risk: {reading.at_risk[vm]}")
        for vm in sorted(self._reported - at_risk):
            if inventory.get(vm) and (hosts := reading.replica_mib.get(vm)):
                self._world.emit(EventKind.VM_SAFE, vm, f"replicated to {', '.join(sorted(hosts))}")
        self._reported = at_risk


def report_change(world: World, message: DomainChanged, *, here: bool, asked: bool) -> None:
    """Emit the event of a change, if it has one.

    `here`: the VM is on this host; `asked`: an action on it is under way.
    """
    vm, change, why = message.vm, message.change, message.detail
    if change == "crashed":
        world.emit(EventKind.VM_CRASHED, vm, why or "its hypervisor process died")
    elif change == "stopped" and why == SWITCHED_OFF and not asked:
        world.emit(EventKind.VM_OFF, vm, why)
    elif change == "rebooted":
        world.emit(EventKind.VM_REBOOTED, vm, "its guest boots again")
    elif change in ("stuck", "unstuck", DISK_FAILED, DISK_RECOVERED):
        world.emit(EventKind(f"vm.{change}"), vm, why)
    elif change == "migration-failed" and here and not asked:
        world.emit(EventKind.MIGRATION_FAILED, vm, why)
    elif change in ("connection-lost", "connection-restored"):
        world.emit(EventKind(f"hypervisor.{change}"), world.node, why)

"""Events for unexpected changes, such as a VM that crashes or a hypervisor that disconnects."""

from __future__ import annotations

from lucos.actors import World
from lucos.actors.disks import ScrubStatus
from lucos.actors.ports import DISK_FAILED, DISK_RECOVERED, SWITCHED_OFF, DomainChanged
from lucos.common.plain import counted
from lucos.model.events import EventKind
from lucos.model.vm.redundancy import damage_fix
from lucos.resources.host.inventory import Inventory
from lucos.resources.messages import DriveMeasured


class Risks:
    """Emits an event when a local VM's replication becomes degraded, when it recovers, and for scrubs."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._reported: set[str] = set()
        self._scrubs: dict[str, ScrubStatus] = {}

    def tell(self, reading: DriveMeasured, inventory: Inventory) -> None:
        # A VM that is starting may be about to get its replica.
        at_risk = {vm for vm in reading.at_risk if inventory.get(vm)}
        for vm in sorted(at_risk - self._reported):
            self._world.emit(EventKind.VM_AT_RISK, vm, f"at risk: {reading.at_risk[vm]}")
        for vm in sorted(self._reported - at_risk):
            if inventory.get(vm) and (hosts := reading.replica_mib.get(vm)):
                self._world.emit(EventKind.VM_SAFE, vm, f"replicated to {', '.join(sorted(hosts))}")
        self._reported = at_risk
        for name, scrub in sorted(reading.scrubs.items()):
            self._tell_scrub(name, scrub, self._scrubs.get(name, ScrubStatus(scrub.ended_s)))
        self._scrubs = reading.scrubs

    def _tell_scrub(self, name: str, scrub: ScrubStatus, before: ScrubStatus) -> None:
        ended = scrub.ended_s != before.ended_s
        if scrub.damage and (ended or not before.damage):
            self._world.emit(EventKind.VOLUME_DAMAGED, name, f"{scrub.damage}; {damage_fix(name)}")
        elif ended:
            text = (
                f"{counted(scrub.repaired_chunks, 'chunk')} repaired"
                if scrub.repaired_chunks
                else "no damage"
            )
            caveat = "; not compared with its replica" if scrub.uncompared else ""
            self._world.emit(EventKind.VOLUME_SCRUBBED, name, text + caveat)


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

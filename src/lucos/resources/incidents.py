"""Events for unexpected changes, such as a VM that crashes or a hypervisor that disconnects."""

from __future__ import annotations

from lucos.actors import World
from lucos.actors.ports import DISK_FAILED, DISK_RECOVERED, SWITCHED_OFF, DomainChanged


def tell_change(world: World, message: DomainChanged, *, here: bool, asked: bool) -> None:
    """Emit the event of a change, if it has one.

    `here`: the VM is on this host; `asked`: an action on it is under way.
    """
    vm, change, why = message.vm, message.change, message.detail
    if change == "crashed":
        world.emit("vm.crashed", vm, why or "its hypervisor process died")
    elif change == "stopped" and why == SWITCHED_OFF and not asked:
        world.emit("vm.off", vm, why)
    elif change == "rebooted":
        world.emit("vm.rebooted", vm, "its guest boots again")
    elif change in ("stuck", "unstuck", DISK_FAILED, DISK_RECOVERED):
        world.emit(f"vm.{change}", vm, why)
    elif change == "migration-failed" and here and not asked:
        world.emit("migration.failed", vm, why)
    elif change.startswith("connection"):
        world.emit(f"hypervisor.{change}", world.node, why)

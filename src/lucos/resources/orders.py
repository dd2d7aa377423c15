"""What is asked of VMs that stay where they are: another workload, another description, a checkpoint."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from lucos.actors import Calls, Message, World
from lucos.actors.ports import (
    HYPERVISOR,
    Checkpoint,
    GiveBack,
    Hold,
    Performed,
    Reboot,
    RunCommand,
    SetSpec,
    SetWorkload,
)
from lucos.model.datadisk import OF_DISK
from lucos.networks.messages import NETWORKS, Described
from lucos.resources.custody import Custody
from lucos.resources.inventory import Inventory
from lucos.resources.messages import (
    Executed,
    GiveVmBack,
    HoldVm,
    RebootVm,
    Redescribe,
    RunInVm,
    SetLoad,
    TakeCheckpoint,
)

# For all that was written since the last checkpoint to reach the store.
CHECKPOINT_S = 300.0
# For the guest's agent to answer.
COMMAND_MARGIN_S = 30.0
# For a guest to shut down before it boots again.
REBOOT_S = 120.0

Order = Redescribe | SetLoad | HoldVm | TakeCheckpoint | GiveVmBack | RebootVm | RunInVm


class Orders:
    """Passes orders on to the hypervisor; each is answered by one `Executed`."""

    def __init__(self, world: World, calls: Calls, inventory: Inventory, custody: Custody) -> None:
        self._world = world
        self._calls = calls
        self._inventory = inventory
        self._custody = custody

    def take(self, order: Order, sender: str) -> None:
        vm = order.spec.id if isinstance(order, Redescribe) else order.vm
        sample = self._inventory.get(vm)
        if sample is None:
            error = f"{vm} is not on {self._world.node}"
            self._world.send(sender, Executed(order.call_id, False, error, "UnknownObject"))
            return
        if sample.spec.adopted and isinstance(order, SetLoad | HoldVm | TakeCheckpoint):
            what = "takes no workload" if isinstance(order, SetLoad) else "has no checkpoints"
            error = f"{vm} {what}: it was adopted from libvirt, with a disk that is no image of the LUC"
            self._world.send(sender, Executed(order.call_id, False, error, "Refused"))
            return

        def done(answer: Performed | None) -> None:
            if answer is None:
                error = f"{vm}: no answer within {timeout_s:g} s"
                answer = Performed(order.call_id, False, error, "OperationFailed")
            elif answer.ok:
                self._note(order, answer.version)
            executed = Executed(
                order.call_id,
                answer.ok,
                answer.error,
                answer.kind,
                version=answer.version,
                time_s=answer.time_s,
                ran=answer.ran,
                images=answer.images,
            )
            self._world.send(sender, executed)

        def claimed(why: str) -> None:
            if why:
                self._world.send(sender, Executed(order.call_id, False, why, "Refused"))
            else:
                self._calls.ask(HYPERVISOR, question, timeout_s, done)

        question, timeout_s = _question(order)
        spec = order.spec if isinstance(order, Redescribe) else sample.spec
        if spec.memory_mib > sample.spec.memory_mib and (why := self._inventory.no_memory(spec)):
            claimed(why)
        elif spec.leased and not sample.spec.leased:
            # Without a claim it would be frozen.
            self._custody.begin(vm, claimed)
        else:
            claimed("")

    def _note(self, order: Order, version: int) -> None:
        match order:
            case SetLoad(vm=vm, workload=workload):
                # The warm-up assumption was about the former workload.
                self._inventory.demands.assume(vm, 0.0, 0.0)
                self._inventory.loaded(vm, workload)
                self._world.emit("vm.workload", vm, f"workload {workload}")
            case TakeCheckpoint(vm=vm, disk=disk):
                image = f"{disk}{OF_DISK}" if disk else vm
                self._world.emit("vm.checkpoint", vm, f"version {version} of image {image}", version=version)
            case Redescribe(spec=spec):
                self._inventory.redescribed(spec)
                if spec.interface or spec.links:
                    self._world.send(NETWORKS, Described(spec))
            case GiveVmBack(vm=vm):
                self._inventory.given_back(vm, self._world.now_s())
                self._world.emit("vm.released", vm, "it runs on, as a VM of libvirt")
            case _:
                pass


def _question(order: Order) -> tuple[Callable[[int], Message], float]:
    """What to ask of the hypervisor, and for how long to wait."""
    match order:
        case SetLoad(vm=vm, workload=workload):
            return partial(SetWorkload, vm=vm, workload=workload), 20.0
        case HoldVm(vm=vm, hold=hold, for_s=for_s, still=still):
            return partial(Hold, vm=vm, hold=hold, for_s=for_s, still=still), for_s
        case TakeCheckpoint(vm=vm, note=note, hold=hold, memory=memory, disk=disk):
            question = partial(Checkpoint, vm=vm, note=note, hold=hold, memory=memory, disk=disk)
            return question, CHECKPOINT_S
        case RunInVm(vm=vm, line=line, pid=pid, for_s=for_s, data=data):
            command = partial(RunCommand, vm=vm, line=line, pid=pid, for_s=for_s, data=data)
            return command, for_s + COMMAND_MARGIN_S
        case RebootVm(vm=vm, hard=hard):
            return partial(Reboot, vm=vm, hard=hard), REBOOT_S + 5.0
        case GiveVmBack(vm=vm):
            return partial(GiveBack, vm=vm), 10.0
        case Redescribe(spec=spec):
            return partial(SetSpec, spec=spec), 30.0

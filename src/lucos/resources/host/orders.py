"""Checks orders for VMs that stay on this host, and forwards them to the hypervisor."""

from __future__ import annotations

from msgspec import UNSET
from msgspec.structs import astuple, replace

from lucos.actors import Calls, UnderWay, World
from lucos.actors.attribution import By, on_behalf
from lucos.actors.ports import (
    HYPERVISOR,
    Checkpoint,
    CutPower,
    GiveBack,
    Hold,
    LetGo,
    Performed,
    Reboot,
    RunCommand,
    SetSpec,
    SetWorkload,
)
from lucos.common.errors import ErrorKind
from lucos.model import VmSpec
from lucos.model.events import EventKind
from lucos.model.vm.counted import has_devices
from lucos.model.vm.data_disk import OF_DISK
from lucos.model.vm.nics import nics_of, with_nics_of
from lucos.model.vm.volume import seal_of
from lucos.networks.messages import NETWORKS, Described, SampleAgain
from lucos.resources.host.actions_in_flight import Flight, Flights
from lucos.resources.host.inventory import Inventory
from lucos.resources.host.preparations import Preparations
from lucos.resources.leases import Leases
from lucos.resources.messages import (
    VOLUME_MANAGER,
    Execute,
    Executed,
    Purpose,
    VolumesChanged,
    VolumesPrepared,
)

SILENCE_S = 330.0
"""Timeout for a host's answer or progress report."""
FLUSH_MAX_S = 300.0
"""Timeout of a `Hold`. A flush has no measurable progress, and the VE's other VMs are frozen meanwhile."""
# Time for the guest agent to answer.
COMMAND_MARGIN_S = 30.0
# Timeouts for the hypervisor's answer or progress report, by order.
_TIMEOUTS_S = {SetWorkload: 20, Hold: 20, Checkpoint: 90, Reboot: 90, GiveBack: 10, SetSpec: 30, CutPower: 10}

Order = SetSpec | SetWorkload | Hold | Checkpoint | GiveBack | Reboot | RunCommand | CutPower


def vm_of(order: Order | Execute) -> str:
    if isinstance(order, Execute):
        return order.action.vm
    return order.spec.id if isinstance(order, SetSpec) else order.vm


class Orders:
    """Answers each order with one `Executed`, and passes its progress on until then."""

    def __init__(
        self,
        world: World,
        calls: Calls,
        inventory: Inventory,
        leases: Leases,
        flights: Flights,
        preparations: Preparations,
    ) -> None:
        self._flights = flights
        self._world = world
        self._calls = calls
        self._inventory = inventory
        self._leases = leases
        self._preparations = preparations
        self._holds: dict[str, int] = {}  # by VM, until its `Checkpoint`
        self.reboots: dict[str, By] = {}  # who asked, by VM, until its guest boots again
        self.closing = False

    def close(self) -> None:
        """Release all checkpoint holds at host shutdown: a held VM can neither migrate nor be suspended."""
        self.closing = True
        for vm, hold in self._holds.items():
            self._world.send(HYPERVISOR, LetGo(vm, hold))
        self._holds.clear()

    def take(self, order: Order, sender: str) -> None:
        vm = vm_of(order)
        sample = self._inventory.get(vm)
        if sample is None:
            error = f"{vm} is not on {self._world.node}"
            absent = Executed(order.call_id, False, error, ErrorKind.UNKNOWN_OBJECT)
            self._world.send(sender, replace(absent, moved_to=self._flights.departed.get(vm, UNSET)))
            return
        if error := self._objection(order, sample.spec):
            self._world.send(sender, Executed(order.call_id, False, error, ErrorKind.REFUSED))
            return
        if isinstance(order, Hold):
            self._holds = {each: hold for each, hold in self._holds.items() if self._inventory.get(each)}
            self._holds[vm] = order.hold
        elif isinstance(order, Checkpoint) and self._holds.get(vm) == order.hold:
            del self._holds[vm]
        elif isinstance(order, Reboot):
            self.reboots[vm] = order.by

        call_id, began_s = 0, self._world.now_s()
        flight = Flight("checkpoint" if isinstance(order, Hold) else type(order).__name__.lower(), "")
        under_way = self._flights.reboots if isinstance(order, Reboot) else self._flights.checkpoints
        if isinstance(order, Reboot | Hold | Checkpoint):
            under_way.setdefault(vm, flight)

        def on_progress(progress: str) -> None:
            if vm in under_way or isinstance(order, SetSpec):
                self._world.emit(EventKind.VM_PROGRESS, vm, progress)
            if isinstance(order, Hold) and self._world.now_s() > began_s + FLUSH_MAX_S:
                self._calls.forget(call_id)
                error = f"its disks have not taken its writes within {FLUSH_MAX_S:g} s"
                done(Performed(order.call_id, False, error, ErrorKind.OPERATION_FAILED))
            else:
                self._world.send(sender, UnderWay(order.call_id))

        def done(answer: Performed | None) -> None:
            if under_way.get(vm) is flight:
                del under_way[vm]
            if answer is None:
                error = f"{vm}: no answer within {timeout_s:g} s"
                answer = Performed(order.call_id, False, error, ErrorKind.OPERATION_FAILED)
            elif answer.ok and replugs:
                now = with_nics_of(sample.spec, spec) if answer.note else spec
                self._inventory.redescribed(now, self._world.now_s())
            elif answer.ok:
                self._note(order, answer)
            if replugs:
                self._world.send(NETWORKS, SampleAgain())
            if isinstance(order, Reboot) and not answer.ok:
                self.reboots.pop(vm, None)
            if gets_lease:
                self._leases.newly_leased.discard(vm)
            if isinstance(order, SetSpec):
                self._preparations.done(vm, failed=not answer.ok)
                self._preparations.volumes_changed()
            if memory:
                self._preparations.done(memory, failed=not answer.ok)
            executed = replace(Executed(*astuple(answer)), call_id=order.call_id, duration_s=0.0)
            self._world.send(sender, executed)

        def prepared(answer: VolumesPrepared) -> None:
            nonlocal call_id
            if answer.error:
                done(Performed(order.call_id, False, answer.error, ErrorKind.REFUSED))
            else:
                ready = (
                    replace(order, volumes=answer.volumes)
                    if isinstance(order, SetSpec | Checkpoint)
                    else order
                )
                call_id = self._calls.ask(
                    HYPERVISOR, lambda c: replace(ready, call_id=c), timeout_s, done, told=on_progress
                )

        def claimed(why: str, kind: ErrorKind = ErrorKind.REFUSED) -> None:
            if replugs and not why:
                self._world.send(NETWORKS, Described(_without_moving_nics(sample.spec, spec)))
                self._preparations.connect(spec, connected)
            else:
                connected(why, kind)

        def connected(why: str, kind: ErrorKind = ErrorKind.REFUSED) -> None:
            had = {disk.name for disk in sample.spec.disks}
            new = tuple(disk.kept for disk in spec.disks if disk.name not in had)
            new = (memory,) if memory else new
            if why or not new or (isinstance(order, SetSpec) and order.only and "disks" not in order.only):
                prepared(VolumesPrepared(0, error=why, kind=kind))
            else:
                self._preparations.prepare_volumes(
                    Purpose.OPEN, spec, prepared, only=new, memory=memory, asker=(sender, order.call_id)
                )

        timeout_s = _timeout_s(order)
        memory = order.memory_volume if isinstance(order, Checkpoint) else ""
        spec = order.spec if isinstance(order, SetSpec) else sample.spec
        replugs = nics_of(spec) != nics_of(sample.spec)
        gets_lease = spec.leased and not sample.spec.leased
        if spec.memory_mib > sample.spec.memory_mib and (why := self._inventory.no_memory(spec)):
            claimed(why)
        elif gets_lease:
            # Without an ownership record the VM would be frozen.
            self._leases.newly_leased.add(vm)
            self._leases.begin(vm, claimed)
        else:
            claimed("")

    def _objection(self, order: Order, vm: VmSpec) -> str:
        if vm.adopted and isinstance(order, SetWorkload | Hold | Checkpoint):
            what = "takes no workload" if isinstance(order, SetWorkload) else "has no checkpoints"
            return f"{vm.id} {what}: it was adopted from libvirt, with a disk that is no image of the cluster"
        if vm.devices and isinstance(order, Checkpoint) and order.memory:
            return has_devices(vm.id, "have its memory saved")
        return f"{self._world.node} shuts down" if self.closing and isinstance(order, Hold) else ""

    def _note(self, order: Order, answer: Performed) -> None:
        match order:
            case SetWorkload(vm=vm, workload=workload):
                self._inventory.demands.loaded(vm, workload)
                self._inventory.loaded(vm, workload)
                on_behalf(self._world, order.by).emit(EventKind.VM_WORKLOAD, vm, f"workload {workload}")
            case Checkpoint(vm=vm, disk=disk):
                image = f"{disk}{OF_DISK}" if disk else vm
                stored = [it.partition("@")[0] for it in answer.images if not seal_of(it)]
                if committed := (*stored, image) if answer.version else (*stored,):
                    self._world.send(VOLUME_MANAGER, VolumesChanged(committed=committed))
                text = f"version {answer.version} of image {image}" if answer.version else "disk sealed"
                text += answer.note and f", {answer.note}"
                on_behalf(self._world, order.by).emit(
                    EventKind.VM_CHECKPOINT, vm, text, version=answer.version
                )
            case SetSpec(spec=spec):
                self._inventory.redescribed(spec, self._world.now_s())
                if spec.interface or spec.links:
                    self._world.send(NETWORKS, Described(spec))
            case GiveBack(vm=vm):
                self._inventory.given_back(vm, self._world.now_s())
                self._world.emit(EventKind.VM_RELEASED, vm, "it runs on, as a VM of libvirt")
            case _:
                pass


def _without_moving_nics(running: VmSpec, wanted: VmSpec) -> VmSpec:
    """A NIC must not take the filter rules of its old LAN to its new LAN."""
    lans = {link.mac: link.lan for link in wanted.links}
    staying = tuple(link for link in running.links if lans.get(link.mac, link.lan) == link.lan)
    return replace(running, lan=None, cards=staying)


def _timeout_s(order: Order) -> float:
    return order.for_s + COMMAND_MARGIN_S if isinstance(order, RunCommand) else _TIMEOUTS_S[type(order)]

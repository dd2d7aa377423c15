"""Admission control: decides whether an action may start on this host, and whether a VM may arrive.

Concurrent requests are serialised here. Capacity and rules must hold with all earlier reservations counted.
"""

from __future__ import annotations

from collections.abc import Callable

from msgspec import UNSET

from lucos.actors import Calls, World
from lucos.common.errors import ErrorKind
from lucos.model import BootNode, Kill, Migrate, Resources, Resume, ShutdownNode, Suspend, VmSpec
from lucos.model.events import EventKind
from lucos.model.overload import overload_of
from lucos.model.vm.counted import has_devices
from lucos.resources.host.actions_in_flight import Flights
from lucos.resources.host.inventory import Inventory, Reservation
from lucos.resources.host.preparations import Preparations
from lucos.resources.host.terms import HostTerms
from lucos.resources.leases import Leases
from lucos.resources.load.demand import expected_cpu_pct
from lucos.resources.messages import Execute, Purpose, Reserve, VolumesPrepared

NO_SLEEP = "was adopted and cannot be suspended: libvirt may start it from its disk meanwhile"


class Admission:
    """Admits actions and incoming VMs. `granted` is the scheduler partition whose plan runs here, or ""."""

    def __init__(
        self,
        world: World,
        calls: Calls,
        inventory: Inventory,
        flights: Flights,
        leases: Leases,
        preparations: Preparations,
        terms: HostTerms,
    ) -> None:
        self._world = world
        self._calls = calls
        self._inventory = inventory
        self._flights = flights
        self._leases = leases
        self._preparations = preparations
        self._terms = terms
        self.granted = ""

    def objection(self, order: Execute) -> str:
        """Why the action cannot start now; empty when it can."""
        vm = order.action.vm
        if self._outside(order.partition):
            return f"{self._world.node} has left partition {order.partition}"
        if isinstance(order.action, BootNode | ShutdownNode):
            return self._switching_objection(order.action)
        sample = self._inventory.get(vm)
        if order.brings:
            if sample is not None or vm in self._inventory.reservations:
                return f"{vm} is already on {self._world.node}"
            if order.spec is None:
                return f"{vm} cannot begin without its description"
            if order.spec.adopted and self._inventory.others.runs(order.spec.adopted.name):
                return ""
            return self._lack_of_capacity(order.spec, order.overbook)
        if sample is None or (sample.incoming and not (sample.crosses_in and isinstance(order.action, Kill))):
            return f"{vm} is not on {self._world.node}"
        if isinstance(order.action, Migrate) and order.action.destination == self._world.node:
            return f"{vm} is on {self._world.node} already"
        if sample.spec.devices and isinstance(order.action, Migrate | Suspend):
            return has_devices(vm, "migrate live" if isinstance(order.action, Migrate) else "be suspended")
        if isinstance(order.action, Suspend) and sample.spec.adopted:
            return f"{vm} {NO_SLEEP}"
        if isinstance(order.action, Migrate) and sample.spec.adopted and sample.spec.adopted.stays:
            return f"{vm} cannot leave {self._world.node}: {sample.spec.adopted.stays}"
        if isinstance(order.action, Resume) and (why := self._inventory.drive.awaited_pool(sample.spec)):
            return f"{vm} cannot resume on {self._world.node}: {why}"
        if isinstance(order.action, Resume) and order.returns:
            if sample.spec.adopted and self._inventory.others.runs(sample.spec.adopted.name):
                return ""
            return self._inventory.no_memory(sample.spec, returns=True)
        if isinstance(order.action, Resume):
            now_s = self._world.now_s()
            demand = self._inventory.instance(sample, now_s).demand
            return self._inventory.lack_of_capacity(sample.spec, demand, now_s, overbook=order.overbook)
        return ""

    def _lack_of_capacity(self, spec: VmSpec, overbook: bool) -> str:
        expected = Resources(spec.held_pct(expected_cpu_pct(spec.workload)), spec.plain_mib)
        return self._inventory.lack_of_capacity(spec, expected, self._world.now_s(), overbook=overbook)

    def confirm(self, order: Execute, then: Callable[[str], None]) -> None:
        """Check an admitted action again if the cluster rules have changed.

        Calls `then` as `reserve` does.
        """
        spec = order.spec
        if not order.brings or spec is None or spec.adopted:
            then("")
        else:
            self._terms.confirm(lambda: self._lack_of_capacity(spec, order.overbook), then)

    def report_overload(self, vm: str) -> None:
        """Emit `node.overbooked` if CPU is short here now that `vm` has been admitted."""
        inventory, here = self._inventory, self._world.node
        load_pct = (inventory.load(self._world.now_s()) + inventory.reserved()).cpu_pct
        capacity_pct = inventory.capacity().cpu_pct if inventory.ruled else inventory.node.capacity.cpu_pct
        if over := overload_of(here, load_pct, capacity_pct):
            data = {"load_pct": over.load_pct, "capacity_pct": over.capacity_pct}
            self._world.emit(EventKind.NODE_OVERBOOKED, here, f"with {vm}, {over}", vm=vm, **data)

    def _switching_objection(self, action: BootNode | ShutdownNode) -> str:
        here, wanted = self._world.node, isinstance(action, BootNode)
        if self._inventory.node.online is wanted:
            return f"{here} is {'awake' if wanted else 'in standby'} already"
        if not wanted and (self._inventory.samples() or self._inventory.reservations):
            return f"{here} holds VMs, or expects some"
        return ""

    def _outside(self, partition: str) -> bool:
        return partition not in ("", self.granted)

    def reserve(self, request: Reserve, then: Callable[[str], None]) -> None:
        """Reserve capacity for an incoming VM. Calls `then` with the reason for a refusal, or with ""."""
        vm, inventory = request.spec.id, self._inventory
        disk_mib = 0 if request.disk_mib is UNSET else request.disk_mib

        def lack_of_capacity() -> str:
            now_s = self._world.now_s()
            return inventory.lack_of_capacity(request.spec, request.demand, now_s, overbook=request.overbook)

        if self._outside(request.partition):
            error = f"{self._world.node} has left partition {request.partition}"
        elif vm in inventory.reservations or inventory.get(vm) is not None:
            error = f"{vm} is already on its way to or on {self._world.node}"
        else:
            error = (
                lack_of_capacity() or inventory.reported_node().closure or inventory.no_drive(vm, disk_mib)
            )
            error = error or inventory.no_pool(request.spec, request.pool_mib or {})
        if error:
            then(error)
            return
        expires_s = self._world.now_s() + request.lease_s
        inventory.reservations[vm] = Reservation(
            request.spec, request.demand, request.partition, expires_s, disk_mib, request.pool_mib or {}
        )

        def prepared(answer: VolumesPrepared) -> None:
            if answer.error:
                inventory.reservations.pop(vm, None)
                self._leases.ended(vm)
            elif request.overbook:
                self.report_overload(vm)
            then(answer.error)

        def claimed(why: str, kind: ErrorKind = ErrorKind.REFUSED) -> None:
            if why:
                prepared(VolumesPrepared(0, error=why, kind=kind))
            else:
                self._preparations.prepare_volumes(
                    Purpose.EXPECT, request.spec, prepared, source=request.source
                )

        def connected(why: str) -> None:
            if why or not request.spec.leased:
                claimed(why)
            else:
                self._leases.expect(vm, request.source, claimed)

        def confirmed(why: str) -> None:
            if why:
                claimed(why)
            else:
                self._preparations.connect(request.spec, connected, incoming=True)

        self._terms.confirm(lack_of_capacity, confirmed)

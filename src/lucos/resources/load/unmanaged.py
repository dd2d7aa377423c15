"""Resources used outside the cluster: by the hypervisor's other VMs, and by huge pages."""

from __future__ import annotations

from lucos.actors.ports import Sampled, VmSample
from lucos.model import Instance, Node, Resources, VmState
from lucos.resources.load.demand import DemandTracker


class Others:
    """Unmanaged load. Managed VMs get the host's capacity, or the unused part of `room` if that is less."""

    def __init__(
        self, node: Node, available: Resources | None = None, memory_overcommit: float = 1.0
    ) -> None:
        self._memory_overcommit = memory_overcommit
        self._node = node
        self._available = available or node.capacity
        self._demands = DemandTracker()
        self._withheld = Resources()
        self.vms: tuple[Instance, ...] = ()

    def runs(self, name: str) -> bool:
        """Whether the unmanaged VM `name` already holds resources on this host."""
        return any(vm.spec.id == name and vm.state is not VmState.READY for vm in self.vms)

    def read(self, reading: Sampled) -> bool:
        """Apply a reading. Returns whether anything may have changed."""
        if not (reading.others or self.vms) and reading.set_aside_mib == self._withheld.memory_mib:
            return False
        time_s = reading.time_s + reading.took_s
        self._demands.update(tuple(vm for vm in reading.others if vm.wanted_pct < 0.0), time_s)
        self.vms = tuple(self._instance(vm, time_s) for vm in reading.others)
        self._withheld = Resources(0.0, reading.set_aside_mib)
        return True

    def take(self, name: str) -> None:
        """Remove a VM that was adopted."""
        self.vms = tuple(vm for vm in self.vms if vm.spec.id != name)

    def add(self, vm: Instance) -> None:
        """Add a VM that was released."""
        self.vms = (*self.vms, vm)

    @property
    def used(self) -> Resources:
        return sum((vm.demand for vm in self.vms), self._withheld)

    @property
    def left(self) -> Resources:
        """The resources that the cluster's VMs may use now."""
        most, free = self._node.capacity, self._available - self.used
        memory_mib = max(min(most.memory_mib, free.memory_mib), 0.0) * self._memory_overcommit
        return Resources(max(min(most.cpu_pct, free.cpu_pct), 0.0), memory_mib)

    def _instance(self, vm: VmSample, time_s: float) -> Instance:
        wanted_pct = vm.wanted_pct if vm.wanted_pct >= 0.0 else self._demands.of(vm.spec.id, time_s)[0]
        if vm.state is VmState.READY:
            return Instance(vm.spec, None, vm.state, Resources())
        return Instance(vm.spec, self._node.name, vm.state, Resources(wanted_pct, vm.memory_used_mib))

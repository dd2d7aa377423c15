"""Reads the model's `State` from a simulated site."""

from __future__ import annotations

from collections.abc import Callable
from typing import TypeVar

from lucos.environments.durability import volumes_of
from lucos.environments.records.checkpoints import CHECKPOINTS
from lucos.environments.records.disk_claims import DISKS
from lucos.environments.records.undo_log import UNDO
from lucos.environments.records.ves import VES
from lucos.model import VirtualEnvironment, VmSpec
from lucos.model.lifecycle import VolumeState
from lucos.registry.table import Table
from lucos.simulator.cells import SimulatedCell
from lucos.simulator.cluster import SimulatedCluster
from lucos.volumes.records import VOLUMES
from support.history.model import NOTE, PAUSED, RUNNING, STOPPED, SUSPENDED, Checkpoint, Disk, State, Vm

T = TypeVar("T")


def values_in(cell: SimulatedCell, table: Table[T]) -> list[T]:
    return [table.value(record) for key, record in sorted(cell.registry.records.items()) if table.owns(key)]


class Observer:
    """Settings come from the registry. States, places and NICs come from the hypervisors."""

    def __init__(self, cluster: SimulatedCluster, fail: Callable[[str, str], None]) -> None:
        self._cluster, self._fail = cluster, fail
        self._pending_nics: set[str] = set()  # VMs whose NICs were edited while paused or suspended

    def state(self, cell: SimulatedCell, hosts: list[str], *, healthy: bool) -> State:
        cluster = self._cluster
        state = State(hosts=hosts, down=[it for it in hosts if not cluster.fleet.host(it).up])
        for ve in values_in(cell, VES):
            state.vms |= {spec.id: self._vm(cell, ve, spec, healthy) for spec in ve.vms}
            state.tags[ve.name] = ve.tags or ()
            state.networked |= {ve.name} if ve.network else set()
        state.disks = {it.disk.name: Disk(it.disk.size_gib, it.vm, it.tags) for it in values_in(cell, DISKS)}
        for it in (it for it in values_in(cell, CHECKPOINTS) if it.note.startswith(NOTE) and not it.void):
            state.checkpoints[it.note] = Checkpoint(it.ve.name, it.number, (*volumes_of(it.ve.vms),))
        for name in hosts:
            state.drained[name] = bool((host := cluster.host(name)) and host._inventory.node.draining)
        for lineage in sorted(values_in(cell, VOLUMES), key=lambda it: it.name):
            state.trash |= {
                it.id: lineage.name for it in lineage.trash if it.state is not VolumeState.DELETED
            }
        for undo in values_in(cell, UNDO):
            state.undoable.setdefault(undo.ve.name, set()).update(undo.volumes)
        return state

    def _vm(self, cell: SimulatedCell, ve: VirtualEnvironment, spec: VmSpec, healthy: bool) -> Vm:
        if spec.id in ve.off and not healthy:  # as users see it, even if it runs on a silent host
            return Vm.of(ve, spec, STOPPED, "")
        domains = (it for it in self._cluster.fleet.lives(spec.id) if it.host.name in cell.names)
        for domain in (it for it in domains if not (it.incoming or it.cold)):
            state = RUNNING if domain.busy in ("migrate", "held") else str(domain.state)
            if healthy and {*volumes_of([domain.spec])} != {*volumes_of([spec])}:
                self._fail("the model", f"{spec.id} has {domain.spec.disks}, and its record {spec.disks}")
            vm, lan_nics = Vm.of(ve, spec, state, domain.host.name), len(domain.spec.links)
            if state in (PAUSED, SUSPENDED) and lan_nics != vm.lan_nics:
                self._pending_nics.add(spec.id)
            return vm if spec.id in self._pending_nics else vm._replace(lan_nics=lan_nics)
        return Vm.of(ve, spec, STOPPED, "")

"""Reads the model's `State` from a registry, and from a simulated site."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import TypeVar

from lucos.actors.ports import Record
from lucos.environments.cargo.checkpoints import FOREIGN_LIFE
from lucos.environments.durability import volumes_of
from lucos.environments.records.checkpoints import CHECKPOINTS
from lucos.environments.records.standbys import STANDBYS
from lucos.environments.records.undo_log import UNDO
from lucos.environments.records.ves import VES
from lucos.model import VirtualEnvironment, VmSpec
from lucos.model.lifecycle import VolumeState
from lucos.model.vm.data_disk import OF_DISK
from lucos.model.vm.durability import standby_of
from lucos.registry.table import Table
from lucos.simulator.cells import SimulatedCell
from lucos.simulator.cluster import SimulatedCluster
from lucos.volumes.records import DISKS, VOLUMES
from support.history.model import NOTE, PAUSED, RUNNING, STOPPED, SUSPENDED, Checkpoint, Disk, State, Vm
from support.history.site_draws import Layout

T = TypeVar("T")


def values_of(records: Mapping[str, Record], table: Table[T]) -> list[T]:
    return [table.value(record) for key, record in sorted(records.items()) if table.owns(key)]


def values_in(cell: SimulatedCell, table: Table[T]) -> list[T]:
    return values_of(cell.registry.records, table)


def recorded_state(records: Mapping[str, Record], vm_of: Callable[[VirtualEnvironment, VmSpec], Vm]) -> State:
    """All but the hosts."""
    state = State()
    for ve in values_of(records, VES):
        state.vms |= {spec.id: vm_of(ve, spec) for spec in ve.vms}
        state.tags[ve.name] = ve.tags or ()
        state.networked |= {ve.name} if ve.network else set()
    state.disks = {it.disk.name: Disk(it.disk.size_gib, it.vm, it.tags) for it in values_of(records, DISKS)}
    for it in (it for it in values_of(records, CHECKPOINTS) if it.note.startswith(NOTE) and not it.void):
        state.checkpoints[it.note] = Checkpoint(it.ve.name, it.number, (*volumes_of(it.ve.vms),))
    for lineage in sorted(values_of(records, VOLUMES), key=lambda it: it.name):
        state.trash |= {it.id: lineage.name for it in lineage.trash if it.state is not VolumeState.DELETED}
    for undo in values_of(records, UNDO):
        state.undoable.setdefault(undo.ve.name, set()).update(undo.volumes)
    return state


def add_to_layout(layout: Layout, site: str, state: State, records: Mapping[str, Record]) -> None:
    for ve in (it for it in values_of(records, VES) if it.name in state.tags):
        if ve.reliability.standby and ve.vms:
            layout.standby[ve.name] = standby_of(ve.reliability.standby).site
        elif ve.is_part and not ve.span.temporary:
            layout.declared.add(ve.name)
    for name in (
        *state.tags,
        *state.vms,
        *(it + OF_DISK for it in state.disks),
        *state.hosts,
        *state.trash,
        *state.checkpoints,
    ):
        layout.places.setdefault(name, []).append(site)
    for copy in (it for it in values_of(records, STANDBYS) if it.arrived and not it.ended_s):
        layout.copied[copy.ve.name] = volumes_of(copy.arrived.ve.vms)
    checkpoints = values_of(records, CHECKPOINTS)
    layout.moved |= {it.note for it in checkpoints if it.ve.life == FOREIGN_LIFE}
    layout.of_parts |= {it.note for it in checkpoints if it.ve.is_part}
    layout.undoable |= dict.fromkeys(state.undoable, site)


def as_one_cluster(states: list[State]) -> State:
    whole = State()
    for state in states:
        for name, value in vars(state).items():
            known = getattr(whole, name)
            setattr(whole, name, known + value if isinstance(value, list) else known | value)
    whole.unknown = whole.tags.keys() - whole.ves  # a spanning VE outlives its last VM
    whole.tags = {ve: whole.tags[ve] for ve in whole.ves}
    return whole


class Observer:
    """Settings come from the registry. States, places and NICs come from the hypervisors."""

    def __init__(self, cluster: SimulatedCluster, fail: Callable[[str, str], None]) -> None:
        self._cluster, self._fail = cluster, fail
        self._pending_nics: set[str] = set()  # VMs whose NICs were edited while paused or suspended

    def state(self, cell: SimulatedCell, hosts: list[str], *, healthy: bool) -> State:
        cluster = self._cluster
        state = recorded_state(cell.registry.records, lambda ve, spec: self._vm(cell, ve, spec, healthy))
        state.hosts, state.down = hosts, [it for it in hosts if not cluster.fleet.host(it).up]
        for name in hosts:
            state.drained[name] = bool((host := cluster.host(name)) and host._inventory.node.draining)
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

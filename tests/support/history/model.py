"""The model: what each VM and disk should have. A backend observes the same `State` in its cluster."""

from __future__ import annotations

from collections.abc import Iterable
from copy import copy
from dataclasses import dataclass, field, replace
from typing import Any, NamedTuple
from unittest.mock import ANY

from lucos.environments.name_lookup import ve_of
from lucos.model import VirtualEnvironment, VmSpec
from lucos.model.vm.data_disk import OF_DISK

RUNNING, PAUSED, SUSPENDED, STOPPED = "running", "paused", "sleeping", "ready"
COMPARED = {"vms", "disks", "tags", "checkpoints", "drained"}
NOTE = "history-"
"""The prefix of the notes that tell the user's checkpoints from scheduled ones."""


class Vm(NamedTuple):
    state: str
    host: str
    cpu: int
    memory_mib: int
    disk_gib: int
    notes: str
    lan_nics: int
    ports: frozenset[int]

    @classmethod
    def of(cls, ve: VirtualEnvironment, spec: VmSpec, state: str = RUNNING, host: str = ANY) -> Vm:
        ports = frozenset(it.port for it in ve.published if spec.id in it.vms)
        return cls(
            state, host, spec.cpu, spec.memory_mib, spec.disk_gib, spec.notes or "", len(spec.links), ports
        )


class Disk(NamedTuple):
    size_gib: int
    vm: str = ""
    tags: tuple[str, ...] = ()


class Checkpoint(NamedTuple):
    ve: str
    number: int = ANY
    volumes: tuple[str, ...] = ANY


@dataclass
class State:
    """The fields from `hosts` on only guide the draws, and are not compared."""

    vms: dict[str, Vm] = field(default_factory=dict)
    disks: dict[str, Disk] = field(default_factory=dict)
    tags: dict[str, tuple[str, ...]] = field(default_factory=dict)  # by VE
    checkpoints: dict[str, Checkpoint] = field(default_factory=dict)  # by note
    drained: dict[str, bool] = field(default_factory=dict)  # by host
    hosts: list[str] = field(default_factory=list)
    down: list[str] = field(default_factory=list)
    networked: set[str] = field(default_factory=set)  # VEs
    trash: dict[str, str] = field(default_factory=dict)  # volume id -> name
    undoable: dict[str, set[str]] = field(default_factory=dict)  # VE -> volumes
    unknown: set[str] = field(default_factory=set)
    """The VEs, disks and whole fields for which the model predicts nothing."""

    def copy(self) -> State:
        return replace(self, **{name: copy(value) for name, value in vars(self).items()})

    @property
    def ves(self) -> list[str]:
        return sorted({*map(ve_of, self.vms)})

    def members(self, target: str, *states: str) -> list[str]:
        """The VMs that a VE's or VM's name means. With `states`, only those in one of them."""
        found = (vm for vm in sorted(self.vms) if target in (vm, ve_of(vm)))
        return [vm for vm in found if not states or self.vms[vm].state in states]

    def volumes(self, target: str) -> list[str]:
        vms = self.members(target)
        return [*vms, *(name + OF_DISK for name, disk in self.disks.items() if disk.vm in vms)]

    def set(self, target: str, *states: str, **changes: Any) -> None:
        for vm in self.members(target, *states):
            self.vms[vm] = self.vms[vm]._replace(**changes)

    def set_disk(self, name: str, **changes: Any) -> None:
        self.disks[name] = self.disks.get(name, Disk(ANY, tags=ANY))._replace(**changes)

    def may_move(self, vms: Iterable[str]) -> None:
        for vm in vms:
            self.set(vm, RUNNING, PAUSED, SUSPENDED, host=ANY)

    def remove(self, target: str) -> None:
        for vm in self.members(target):
            del self.vms[vm]
            self.disks |= {name: it._replace(vm="") for name, it in self.disks.items() if it.vm == vm}

    def define(self, ve: VirtualEnvironment) -> None:
        """The VE becomes what its file says. Its plan may move any VM."""
        before = dict(self.vms)
        self.remove(ve.name)
        self.tags.setdefault(ve.name, ())
        for spec in ve.vms:
            had = before.get(spec.id)
            self.vms[spec.id] = Vm.of(ve, spec, had.state if had and had.state != STOPPED else RUNNING)
            for disk in spec.disks:
                self.set_disk(disk.name, vm=spec.id, size_gib=disk.size_gib)
        self.may_move(self.vms)

    def roll_back(self, ve: str, earlier: State | None) -> None:
        """The VE gets the VMs and settings that it had in an `earlier` state, if known. Notes stay.

        A boot disk that has grown keeps its size, unless it comes from the store.
        """
        now = dict(self.vms)
        self.remove(ve)
        self.tags[ve] = ANY
        self.unknown |= {"disks"} if earlier else {"disks", ve}
        for vm in earlier.members(ve) if earlier else ():
            had = earlier.vms[vm]
            state = had.state if had.state in (RUNNING, STOPPED) else ANY
            self.vms[vm] = had._replace(host=ANY, state=state, notes=now.get(vm, had).notes)
            if now.get(vm, had).disk_gib > had.disk_gib:
                self.set(vm, disk_gib=ANY)

    def differences(self, actual: State) -> list[str]:
        found = []
        for kind in sorted(COMPARED - self.unknown):
            wanted, has = getattr(self, kind), getattr(actual, kind)
            found += [
                f"{kind}[{name}] is {has.get(name)} instead of {wanted.get(name)}"
                for name in sorted({*wanted, *has})
                if wanted.get(name) != has.get(name) and ve_of(name) not in self.unknown
            ]
        return found

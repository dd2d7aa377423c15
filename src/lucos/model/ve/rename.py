"""The names that `luc rename` changes, and its result."""

from __future__ import annotations

import msgspec

from lucos.model.actions import Outcome


class NameChange(msgspec.Struct, frozen=True):
    """A new name for a VE, for one of its VMs, or for both. `old_vm` and `new_vm` are short names.

    Checkpoints, backups and the trash may have a deleted VM called `new_vm`. That VM gets the name `old_vm`.
    """

    old_ve: str
    new_ve: str
    old_vm: str = ""
    new_vm: str = ""

    @property
    def of_ve(self) -> bool:
        return self.old_ve != self.new_ve

    @property
    def old(self) -> str:
        return self.old_ve if self.of_ve else f"{self.old_ve}.{self.old_vm}"

    @property
    def new(self) -> str:
        return self.new_ve if self.of_ve else f"{self.new_ve}.{self.new_vm}"

    def vm(self, reference: str) -> str:
        """The new form of a VM's id, or of a version of its disk (`ID@N`). Other names stay."""
        name, at, version = reference.partition("@")
        ve, _, vm = name.partition(".")
        if ve != self.old_ve or not vm:
            return reference
        vm = {self.old_vm: self.new_vm, self.new_vm: self.old_vm}.get(vm, vm)
        return f"{self.new_ve}.{vm}{at}{version}"

    def reversed(self) -> NameChange:
        return NameChange(self.new_ve, self.old_ve, self.new_vm, self.old_vm)


class Renamed(msgspec.Struct, frozen=True):
    """The result of a rename, or of its dry run.

    `vms`: the new id of each renamed VM.
    `restarts`: the old ids of the VMs that shut down and start again.
    `references`: the other VEs whose `after` or firewall rules get the new name.
    `notes`: what keeps the old name.
    """

    old: str
    new: str
    vms: dict[str, str]
    restarts: tuple[str, ...] = ()
    references: tuple[str, ...] = ()
    outcomes: tuple[Outcome, ...] = ()
    notes: tuple[str, ...] = ()


class LikelyRename(msgspec.Struct, frozen=True):
    """A VE file drops the VM `old`, and adds a VM `new` with the same image."""

    old: str
    new: str

    def __str__(self) -> str:
        return f"{self.new} looks like {self.old} with a new name, but gets a blank disk"

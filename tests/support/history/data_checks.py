"""What single operations must do to the numbered writes of simulated guests.

A check runs up to its `yield` before the command. It continues only if the command succeeded, and ran alone.
"""

from __future__ import annotations

from collections.abc import Collection, Generator, Iterable
from math import inf
from typing import Any, NamedTuple

from lucos.api import requests
from lucos.environments.durability import volumes_of
from lucos.environments.name_lookup import ve_of
from lucos.environments.records.undo_log import UNDO, Undo
from lucos.environments.vefile.reader import parse_ve
from lucos.environments.vefile.recorded import current_text, staying
from lucos.hypervisors.simulated.host import Disk
from lucos.model import VmSpec
from lucos.model.lifecycle import VolumeState
from lucos.model.ve.rename import NameChange
from lucos.model.vm.data_disk import OF_DISK
from lucos.model.vm.volume import sealed
from lucos.simulator.invariants.volumes import Writes
from lucos.volumes.lineage import Lineage
from support.history.backups import BackupService
from support.history.draws import Command
from support.history.scripted import Script

Check = Generator[None, Any, None]


class Kept(NamedTuple):
    """What a checkpoint has: its VMs, and the writes of its volumes."""

    vms: frozenset[str]
    writes: dict[str, Writes]


class DataChecks:
    """The method `_on_OPERATION` checks that operation."""

    def __init__(self, cluster: Script, backups: BackupService) -> None:
        self._cluster, self._backups = cluster, backups
        self._invariants, self._store, self._fail = cluster.invariants, cluster.store, cluster.fail
        self._kept: dict[str, Kept] = {}  # by note
        self._snapshots: dict[str, Writes] = {}
        self._undone: dict[str, dict[str, Writes]] = {}  # by undo record, what it must bring back
        self._began_s = 0.0
        self._before: dict[str, tuple[Disk, Writes]] = {}
        self._back: Collection[str] = ()
        cluster.on_rename.append(self._follow)

    def begin(self, command: Command) -> Check | None:
        invariants = self._invariants
        self._began_s, self._back = self._cluster.simulation.now_s, command.back
        self._before = {
            name: (it, it.writes) for name, it in invariants.latest.items() if invariants.is_settled(name)
        }
        if method := getattr(self, f"_on_{type(command.request).__name__.lower()}", None):
            next(check := method(command.request), None)
            return check
        return None

    @property
    def _calm(self) -> bool:
        return self._invariants.troubled_s < self._began_s

    def _follow(self, names: NameChange) -> None:
        self._undone.clear()
        for each in self._cluster.checkpoints():
            if each.ve.name == names.old_ve and (kept := self._kept.get(each.note)):
                writes = {names.vm(name): writes for name, writes in kept.writes.items()}
                self._kept[each.note] = Kept(frozenset(map(names.vm, kept.vms)), writes)

    def _vms(self, target: str) -> list[VmSpec]:
        return [vm for ve in self._cluster.ves().values() for vm in ve.vms if target in (vm.id, ve.name)]

    def _undos(self) -> dict[str, Undo]:
        return self._cluster.records(UNDO.prefix, Undo)

    def _stored(self, image: str) -> Writes:
        version = self._store.find(image)
        return version.data.writes if version else frozenset()

    def _check_copy(self, what: str, volume: str, has: Writes) -> None:
        """A copy has all that was flushed before its command."""
        data, flushed = self._before.get(volume, (None, frozenset()))
        if data and self._invariants.latest.get(volume) is data:
            self._cluster.counts["copies checked"] += 1
            if missing := self._invariants.owed(flushed) - has:
                self._fail(9, f"{what} lacks the writes {sorted(missing)} to {volume}")

    def _expect(self, writes: dict[str, Writes], verb: str) -> None:
        """A command has given these volumes exactly these writes."""
        running = {disk.volume: disk for _, disk in self._invariants.in_use()}
        for name, wanted in writes.items() if self._calm else ():
            self._cluster.counts["rollbacks checked"] += 1
            if name not in running:
                self._invariants.promise(name, wanted)
            elif (began := self._invariants.began[name]) != wanted and not running[name].fresh:
                self._fail(
                    9, f"after {verb}, {name} has the writes {sorted(began)} instead of {sorted(wanted)}"
                )

    def _on_edit(self, request: requests.Edit) -> Check:
        edited = yield
        self._expect(dict.fromkeys(edited.proposal.reimaged, frozenset()), "a new image")
        if (now := self._cluster.ves().get(ve_of(request.target))) and staying(now):
            said, has = (
                {it.id: (it.memory_mib, it.disk_gib, it.notes, volumes_of([it])) for it in vms}
                for vms in (parse_ve(current_text(now)).vms, staying(now))
            )
            if said != has:
                self._fail("the stored file", f"it says {said}, and the record {has}")

    def _on_apply(self, request: requests.Apply) -> Check:
        new: dict[str, Writes] = dict.fromkeys(request.reimage or (), frozenset())
        yield from self._keeps_disks(vm for name in self._back if name not in new for vm in self._vms(name))
        self._expect(new, "a new image")

    def _on_delete(self, request: requests.Delete) -> Check:
        return self._keeps_disks(self._vms(request.target)) if request.keep_disks else self._undoable()

    def _keeps_disks(self, vms: Iterable[VmSpec]) -> Check:
        kept, images = (
            [vm.id for vm in vms if vm.id in self._before and not vm.fresh],
            {*self._store.published},
        )
        yield
        for vm in kept:
            data, _ = self._before[vm]
            self._before[vm] = data, data.writes
            if made := [it for it in self._store.published - images if it.startswith(vm.replace(".", "-"))]:
                self._check_copy(f"the image {max(made)}", vm, self._stored(max(made)))
            elif self._invariants.owed(data.writes) and self._invariants.troubled_s == -inf:
                self._fail(9, f"no image was made of {vm}")

    def _on_stop(self, request: requests.Stop) -> Check:
        yield
        self._check_stored(self._vms(request.target) if request.store else ())

    def _on_store(self, request: requests.Store) -> Check:
        off = {vm for ve in self._cluster.ves().values() for vm in ve.off}
        yield
        self._check_stored(self._vms(request.image) if request.image in off else ())

    def _check_stored(self, vms: Iterable[VmSpec]) -> None:
        invariants, off = self._invariants, {vm for ve in self._cluster.ves().values() for vm in ve.off}
        for vm in (it.id for it in vms if it.id in off and invariants.is_settled(it.id) and not it.fresh):
            volume = invariants.lineages.get(vm, Lineage(vm, "")).current
            if volume and volume.state is VolumeState.STORED and not invariants.records_lost:
                if missing := invariants.owed(invariants.latest[vm].writes) - self._stored(vm):
                    self._fail(9, f"the image {vm} lacks the writes {sorted(missing)}")
            elif volume and volume.state is VolumeState.CLOSED:
                self._fail(9, f"the image {vm} lacks what is on {', '.join(volume.hosts)}")

    def _undoable(self) -> Check:
        before = self._undos()
        yield
        for key in self._undos().keys() - before.keys() if self._calm else ():
            self._undone[key] = {name: it.writes for name, (it, _) in self._before.items()}

    def _on_undo(self, request: requests.Undo) -> Check:
        mine = {key: undo for key, undo in self._undos().items() if undo.ve.name == request.ve}
        lost = self._cluster.out or any(volume.removed for _, volume in self._cluster.trash())
        yield
        if mine and not lost and mine.keys() - self._undos().keys() == {max(mine)}:
            had = self._undone.get(max(mine), {})
            self._expect({name: had[name] for name in mine[max(mine)].volumes if name in had}, "undo")

    def _on_checkpoint(self, request: requests.Checkpoint) -> Check:
        cluster, invariants, ve = self._cluster, self._invariants, self._cluster.ves().get(request.target)
        # After an attach that got no answer, the record may list a disk that the VM lacks.
        specs = (
            [vm, *(it.spec for it in cluster.fleet.lives(vm.id))][-1] for vm in self._vms(request.target)
        )
        stored = {it for it in volumes_of(specs) if it in self._store.images and not self._store.is_open(it)}
        stored -= {name for name, each in invariants.lineages.items() if each.current and each.current.hosts}
        yield
        made = next((it for it in cluster.checkpoints() if it.note == request.note), None)
        if made and ve and cluster.ves().get(ve.name) == ve and not ve.ending:
            writes = {name: invariants.copies_of(it).popitem()[1].writes for name, it in made.disks.items()}
            for name in sorted({*writes, *stored} - {vm.id for vm in ve.vms if vm.fresh}):
                self._check_copy("the checkpoint", name, writes.get(name, frozenset()))
            self._kept[made.note] = Kept(frozenset(vm.id for vm in ve.vms), writes)

    def _on_restore(self, request: requests.Restore) -> Check:
        wanted = request.ve, request.checkpoint
        notes = [it.note for it in self._cluster.checkpoints() if (it.ve.name, it.number) == wanted]
        yield from self._undoable()
        if notes and (kept := self._kept.get(notes[0])) and self._calm:
            if dropped := kept.vms - {vm.id for vm in self._vms(request.ve)}:
                self._fail(9, f"the restore has dropped {', '.join(sorted(dropped))}")
            self._expect(kept.writes, "restore")

    def _on_clone(self, request: requests.Clone) -> Check:
        vms = self._vms(request.target)
        yield
        if vms == self._vms(request.target):
            for name, copy in zip(volumes_of(vms), volumes_of(self._vms(request.name)), strict=True):
                if not any(vm.fresh and vm.id == name for vm in vms):
                    disk = self._writer(copy)
                    self._check_copy(f"the clone {copy}", name, disk.writes if disk else self._stored(copy))

    def _writer(self, volume: str) -> Disk | None:
        name = self._store.writer(volume)
        return next((it[name].data for it in self._cluster.fleet.disks.on.values() if name in it), None)

    def _on_runbackup(self, request: requests.RunBackup) -> Check:
        vms = self._vms(request.ve)
        (made,) = yield
        has = self._backups.writes[made.image]
        for name in sorted({*volumes_of(vms)} - {vm.id for vm in vms if vm.fresh}):
            if name in has or self._invariants.troubled_s == -inf:
                self._check_copy("the backup", name, has.get(name, frozenset()))

    def _on_snapshotdisk(self, request: requests.SnapshotDisk) -> Check:
        made = yield
        version = f"{request.disk}{OF_DISK}@{made.image.partition('@')[2]}"
        lineage = self._invariants.lineages.get(request.disk + OF_DISK)
        seals = (
            [it.id for it in lineage.seals.values() if version.endswith(f"@{it.number}")] if lineage else []
        )
        copies = self._invariants.copies_of(sealed(request.disk + OF_DISK, seals[0])) if seals else {}
        self._snapshots[version] = copies.popitem()[1].writes if copies else self._stored(version)
        if self._invariants.troubled_s == -inf:
            self._check_copy("the snapshot", request.disk + OF_DISK, self._snapshots[version])

    def _on_revertdisk(self, request: requests.RevertDisk) -> Check:
        volume = request.disk + OF_DISK
        version = f"{volume}@{request.version}"
        yield
        if version in self._snapshots:
            self._expect({volume: self._snapshots[version]}, "disk revert")

    def _on_deletedisk(self, _: requests.DeleteDisk) -> Check:
        self._snapshots.clear()
        yield

    def _on_recover(self, request: requests.Recover) -> Check:
        self._snapshots.clear()
        disks = [disk for each in self._cluster.fleet.disks.on.values() for disk in each.values()]
        whole = not any(disk.source for disk in disks)
        on_host = [
            disk.data.writes
            for _, it in self._cluster.trash()
            if it.id == request.id and it.state is VolumeState.ASIDE and it.hosts and not it.removed
            for disk in disks
            if disk.name == it.disk
        ]
        yield
        if whole and len(on_host) == 1:
            self._expect(dict.fromkeys(self._back, on_host[0]), "disk recover")

"""A storage history with sealed checkpoints and two pools. Faults and writes also come amid its steps."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable
from contextlib import ExitStack, closing, suppress
from dataclasses import replace
from functools import partial

from lucos.actors.disks import BEHIND, CloneDisk, ImageTask, Verb
from lucos.common.errors import LucError
from lucos.disks.guest.folders import DiskFolder
from lucos.disks.mirrors.local.chain import read_chain
from lucos.images.blobs import Blobs
from lucos.images.blobs.catalogue import Catalogue
from lucos.lab.processes import PATIENCE_S, wait_until
from lucos.model.vm.pools import DEFAULT_POOL
from lucos.model.vm.volume import EMPTY_SEAL_VERSION, TRASH_SUFFIX, seal_image, seal_of, sealed
from lucos.storage import protocol
from support.images.mirrors import read_seal
from support.storage.cluster import KIB, POOL, Host, Tick
from support.storage.forks import fork
from support.storage.history import BLOCK, CHUNK, VOLUMES_MAX, StorageHistory

CHECKPOINTS_MAX = 5
WRITE_S = 0.3
"""How long a breakpoint waits for a guest's write, which the paused thread may block."""
_HAS_EXITED = os.WEXITED | os.WNOHANG | os.WNOWAIT


class LayerHistory(StorageHistory):
    first_hosts, replicated_share, pools = (2, 2, 3), 1.0, True

    def _weights(self) -> dict[Callable[[], None], float]:
        runs, local = bool(self.guests), bool(self._local_checkpoints())
        return {step: weight / 2 for step, weight in super()._weights().items()} | {
            self.join: (0, 100, 3, 0)[len(self.hosts)],
            self.remove_dead: 20 * bool(self.dead),
            self.back_up: 6 * runs,
            self.write: 6 * runs,
            self.discard: 4 * runs,
            self.commit: 4 * runs,
            self.start: 20 * (len(self.volumes) > len(self.guests)),
            self.checkpoint: 20 * (runs and len(self.checkpoints) < CHECKPOINTS_MAX),
            self.delete_checkpoint: 10 * local,
            self.upload_checkpoint: 7 * local,
            self.restore_checkpoint: 12 * local,
            self.clone: 8 * (runs and len(self.volumes) < VOLUMES_MAX),
            self.change_pool: 10 * runs,
            self.damage_target: 0,
        }

    @property
    def checkpoints(self) -> list[str]:
        return [*filter(seal_of, self.data)]

    def _local_checkpoints(self) -> list[str]:
        folders = (DiskFolder(guest.host.settings.folder, guest.disk) for guest in self.guests.values())
        seals = {seal for folder in folders for seal in read_chain(folder.path).lasting}
        return [name for name in self.checkpoints if seal_of(name) in seals]

    # --- Invariants -----------------------------------------------------------------------------------

    def _verdicts(self) -> list[str]:
        """A seal is safe if its disk is, and the replica has it."""
        safe, local = super()._verdicts(), self._local_checkpoints()
        disks = (self._listed(volume) for volume in self.guests if volume in safe)
        copied = {seal for disk in disks for seal in disk.replicated_seals}
        safe = [name for name in safe if name not in local or seal_of(name) in copied]
        self.counts["verdicts: safe seals"] += len({*safe} & {*local})
        return safe

    def _read(self, blobs: Blobs, name: str, without: Host | None) -> bytes:
        seal = seal_of(name)
        if seal and Catalogue(blobs).resolve(seal_image(seal)).version.number == EMPTY_SEAL_VERSION:
            with closing(self._open(blobs, _volume(name), without)) as mirror:
                return read_seal(mirror, seal)
        return super()._read(blobs, name, without)

    def _check_salvage(self, name: str, index: int) -> None:
        if name not in self._local_checkpoints():
            super()._check_salvage(name, index)

    def _recover(self) -> None:
        """Also, each disk must reach its pool, and the layers of deleted checkpoints must be merged."""
        super()._recover()
        for volume in [*self.guests][:1]:
            self.move_in_trash(volume)
            self.start_far_from_twin(volume)
        self._give_up(self._local_checkpoints())
        self._move_all()
        self._check()
        for volume, guest in self.guests.items():
            folder = DiskFolder(guest.host.settings.folder, guest.disk)
            assert bool(folder.record.pool) == (guest.pool == POOL), f"{volume} has not changed pools"
            *lower, _ = read_chain(folder.path).entries
            assert all(entry.is_boundary for entry in lower), f"{volume} has unmerged layers"

    # --- Amid a step ----------------------------------------------------------------------------------

    def _interrupt(self, volume: str, work: Callable[[], object], *, paused: bool = False) -> bool:
        """Maybe run `work`, and disturb it on the disk's or the replica's host. The caller repeats it.

        The guest of a `paused` step does not write. Returns whether the volume still exists.
        """

        def attempt() -> None:
            with suppress(LucError, AssertionError):
                work()
                self.cluster.tick()

        def has_stopped() -> bool:
            return host.breakpoint.reached or bool(os.waitid(os.P_PID, pid, _HAS_EXITED))

        if self.random.random() < 0.3:
            return True
        own, replica = self.guests[volume].host, self._listed(volume).replica
        host = self.random.choice([own, own, *(each for each in self.hosts if each.name == replica)])
        event = "crash" if paused else self.random.choice(("crash", "write", "write", "loss"))
        calls = self.random.randrange(self.random.choice((10, 30, 90)))
        host.breakpoint.set(calls, WRITE_S if event == "write" else PATIENCE_S)
        pid = fork(attempt)
        wait_until(has_stopped, PATIENCE_S, "the breakpoint", 0.005)
        if reached := host.breakpoint.reached:
            self._note(f"{event} amid a step", f"after {calls} calls on {host}")
            self.write(volume) if event == "write" else host.kill()
        host.breakpoint.clear()
        os.waitpid(pid, 0)
        if reached and event == "loss" and len(self.hosts) > 1:
            safe = [name for name in self.safe if name in self.data and self.rotten <= {host}]
            self.lose_host(host)
            assert not (lost := {*safe} - {*self.data}), f"called safe, but lost with {host}: {lost}"
        elif reached and event != "write":
            self.crash(host)
        self.cluster.tick()
        return volume in self.guests

    # --- Steps ----------------------------------------------------------------------------------------

    def clone(self) -> None:
        source = self.random.choice([*self.guests, *self._local_checkpoints()])
        guest, volume, disk = self.guests[_volume(source)], f"ve.vm{next(self._numbers)}", self._token()
        if self._has_damaged_base(_volume(source)):
            return
        self._make_space(guest.host)
        with self._refusable("clone", source, "as", volume), ExitStack() as held:
            seal = seal_of(source) or seal_of(held.enter_context(self._sealed_for_backup(source)))
            order = CloneDisk(0, volume, _volume(source), seal, guest.disk, disk, replicated=True)
            guest.host.ask(protocol.Clone(order))
            self.data[volume], self.guests[volume] = self.data[source], replace(guest, disk=disk)
        if volume in self.guests:
            self.write(_volume(source))
            self._attach(volume, guest.host, former=disk)

    def discard(self) -> None:
        volume, size_bytes = self.random.choice([*self.guests]), self.random.choice((BLOCK, 3 * CHUNK))
        guest, old = self.guests[volume], self.data[volume]
        offset = self.random.randrange(0, len(old) - size_bytes + 1, BLOCK)
        self._note("discard", volume, f"{size_bytes // KIB} KiB at {offset // KIB} KiB")
        self._make_space(guest.host)
        assert not guest.host.discard(guest.disk, offset, size_bytes)
        self.data[volume] = old[:offset] + bytes(size_bytes) + old[offset + size_bytes :]

    def checkpoint(self) -> None:
        volume, guest = self.random.choice([*self.guests.items()])
        seal, made = f"{next(self._numbers):016x}", False
        name, request = sealed(volume, seal), partial(guest.host.ask, protocol.Seal(guest.disk, seal))
        with self._refusable("seal", name):
            guest.host.ask(protocol.Prepare(guest.disk, volume, volume))
            guest.host.ask(protocol.Change(ImageTask(Verb.SEAL, seal_image(seal), volume)))
            self._interrupt(volume, request, paused=True)
            made = request() and guest.host.ask(protocol.Change(ImageTask(Verb.NUMBER, volume, seal)))[0]
        self.data[name] = self.data[volume]
        if not made:
            self._give_up([name])
        self.write(volume)

    def delete_checkpoint(self) -> None:
        name = self.random.choice(self._local_checkpoints())
        self._note("delete and merge", name)
        self._delete_image(name)
        if self._interrupt(_volume(name), partial(self._release, name)):
            with self._background(), self._refusable("release", name):
                self._release(name)

    def upload_checkpoint(self) -> None:
        name = self.random.choice(self._local_checkpoints())
        drop = self.random.random() < 0.5
        self._note("upload and merge" if drop else "upload", name)
        if self._interrupt(_volume(name), release := partial(self._release, name, drop=drop)):
            with self._background(), self._refusable("release", name):
                release()

    def restore_checkpoint(self) -> None:
        name = self.random.choice(self._local_checkpoints())
        guest = self.guests[volume := _volume(name)]
        request, fits = partial(protocol.RevertDisk, guest.disk, seal_of(name)), False
        self._make_space(guest.host)
        with self._refusable("revert", "to", name):
            fits = guest.host.ask(request(dry_run=True)) <= 1
        if not fits:
            return
        guest.host.ask(protocol.End(guest.disk, volume, volume))
        self._interrupt(volume, revert := partial(guest.host.ask, request()), paused=True)
        revert()
        self.data[volume] = self.data[name]
        self._attach(volume, guest.host, former=guest.disk)

    def change_pool(self) -> None:
        volume, guest = self.random.choice([*self.guests.items()])
        guest.pool = DEFAULT_POOL if guest.pool == POOL else POOL
        self._note("change pools", volume, "to", guest.pool)
        guest.host.ask(protocol.Place({guest.disk: guest.pool}))
        self._interrupt(volume, self._move_all)
        with self._background():
            self._move_all()

    def move_in_trash(self, volume: str) -> None:
        """Remove a VM, drain its host, and bring the VM back."""
        guest, image = self.guests[volume], f"{next(self._numbers):012x}{TRASH_SUFFIX}"
        old, new = guest.host, self.random.choice([it for it in self.hosts if it is not guest.host])
        self._note("move in the trash", volume, "to", new)
        old.ask(protocol.End(guest.disk, volume, volume))
        old.ask(protocol.Change(ImageTask(Verb.RENAME, image, volume, self._token(), held=True)))
        old.ask(protocol.RepairDisk(guest.disk, host=new.name, image=image))
        self.wait()
        disk = self._listed(volume)
        assert (disk.replica, disk.replicated_seals) == (new.name, disk.seals)
        old.ask(protocol.Change(ImageTask(Verb.PROMOTE, image, fence=(moved := self._token()))))
        new.ask(protocol.Relabel(moved, volume))
        for seal in disk.seals:
            old.ask(protocol.ReleaseSeal(guest.disk, seal, upload=False))
        old.ask(protocol.Drop(guest.disk))
        self.collect()
        new.ask(protocol.Change(ImageTask(Verb.RENAME, volume, image, self._token())))
        new.ask(protocol.ReclaimDisk(back := self._token(), moved))
        self._attach(volume, new, former=back)
        self._check()

    def start_far_from_twin(self, volume: str) -> None:
        """Replace a disk, recover its twin, and start the VM on a host that has no copy."""
        self.wait()
        guest, disk = self.guests[volume], self._listed(volume)
        old, (twin,) = guest.host, (it for it in self.hosts if it.name == disk.replica)
        self._note("start far from the twin", volume, "of", twin)
        old.ask(protocol.End(guest.disk, volume, volume))
        old.ask(protocol.Change(ImageTask(Verb.PROMOTE, volume, BEHIND, promoted := self._token())))
        for seal in disk.seals:
            old.ask(protocol.ReleaseSeal(guest.disk, seal, upload=False))
        old.ask(protocol.Drop(guest.disk))
        twin.ask(protocol.ReclaimDisk(back := self._token(), promoted))
        self._attach(volume, old, former=back, source=twin.name)
        self.write(volume)
        wait_until(lambda: self._listed(volume).whole, PATIENCE_S, "the copy")
        self.wait()
        assert self._listed(volume).replicated_seals == disk.seals
        self.collect()
        self._check()

    def lose_host(self, host: Host | None = None) -> None:
        """A promoted replica still has the seals that were given up with the host."""
        before = self._local_checkpoints()
        super().lose_host(host)
        for name in (it for it in before if it not in self.data and _volume(it) in self.guests):
            self._release(name)

    def _move_all(self) -> None:
        for host in self.hosts:
            self.cluster.tick()  # here no flush waits for a moved replica to reconnect
            host.ask(Tick(upkeep=False, move=True))

    def _delete_image(self, name: str) -> None:
        self.hosts[0].ask(protocol.Change(ImageTask(Verb.REMOVE, seal_image(seal_of(name)))))
        del self.data[name]

    def _release(self, name: str, *, drop: bool = True) -> None:
        guest = self.guests[_volume(name)]
        guest.host.ask(protocol.ReleaseSeal(guest.disk, seal_of(name), drop=drop))

    def _release_all(self, volume: str) -> None:
        for seal in self._listed(volume).seals:
            self._release(sealed(volume, seal))

    def _stop(self, volume: str) -> None:
        self._release_all(volume)
        super()._stop(volume)

    def _give_up(self, lost: Iterable[str]) -> None:
        lost = [*lost]
        reachable = [volume for volume, guest in self.guests.items() if guest.host in self.hosts]
        for name in (name for name in self.checkpoints if name in lost or _volume(name) in lost):
            self._note("give up", name)
            self._delete_image(name)
            if _volume(name) in reachable:
                self._make_space(self.guests[_volume(name)].host)
                self._release(name)
        for volume in (volume for volume in lost if volume in reachable):
            self._make_space(self.guests[volume].host)
            self._release_all(volume)
        super()._give_up(lost)


class UnreplicatedHistory(LayerHistory):
    """Its VMs also run unreplicated for a while, and get a checkpoint meanwhile."""

    def _weights(self) -> dict[Callable[[], None], float]:
        weights, faults = super()._weights(), (self.fill, self.damage_store, self.lose_host, self.leave)
        return (
            weights
            | dict.fromkeys(faults, 0)
            | {self.seal_alone: 2 * weights[self.checkpoint] * (len(self.hosts) > 1)}
        )

    def seal_alone(self) -> None:
        volume, guest = self.random.choice([*self.guests.items()])
        ask, seal, disk = guest.host.ask, f"{next(self._numbers):016x}", self._token()

        def holders(host: str = "") -> tuple[str, ...]:
            found = ask(protocol.Change(ImageTask(Verb.PROBE, volume, BEHIND, disk, seal)))[1]
            if not (found := tuple(it for it in found if host in ("", it))):
                ask(protocol.RepairDisk(disk, host=host))
                self.cluster.tick()
            return found

        self.free()
        self._note("seal an unreplicated disk", name := sealed(volume, seal))
        ask(protocol.End(guest.disk, volume, volume))
        ask(protocol.Attach(disk, volume, volume, again=True, former=guest.disk, pool=guest.pool))
        guest.disk = disk
        self.write(volume)
        ask(protocol.Change(ImageTask(Verb.SEAL, seal_image(seal), volume)))
        assert ask(protocol.Seal(disk, seal, degraded=True))
        self.data[name] = self.data[volume]
        self.write(volume)
        self._interrupt(volume, holders, paused=True)
        wait_until(holders, PATIENCE_S, "the seal's copy")
        *_, successor = (it for it in self.hosts if it is not guest.host)
        self._note("move the asynchronous replica", "to", successor)
        wait_until(lambda: holders(successor.name), PATIENCE_S, "the replica's move")
        if self.random.random() < 0.5 and not self._has_damaged_base(volume):
            self.write(volume)
            self._note("commit past the replica", volume)
            ask(protocol.Save(disk, volume, volume))
        ask(protocol.End(disk, volume, volume))
        self._note("promote the asynchronous replica", "on", successor)
        successor.ask(protocol.Change(ImageTask(Verb.PROMOTE, volume, BEHIND, fence := self._token())))
        for each in self._listed(volume).seals:
            ask(protocol.ReleaseSeal(disk, each, upload=False))
        ask(protocol.Drop(disk))
        self._attach(volume, successor, former=fence)


def _volume(checkpoint: str) -> str:
    return checkpoint.partition("@")[0]

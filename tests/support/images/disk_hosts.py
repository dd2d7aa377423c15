"""Random faults on a VM with a data disk among three disk services, and a model of its disks' content."""

from __future__ import annotations

import json
import shutil
from contextlib import ExitStack, closing, suppress
from itertools import count
from pathlib import Path
from random import Random

import pytest

from lucos.actors.disks import ImageTask, Verb
from lucos.common.errors import LucError, Refused
from lucos.disks.guest.attachment import Attach
from lucos.disks.guest.guest_disks import GuestDisks
from lucos.disks.guest.image_tasks import ImageTasks
from lucos.disks.guest.seals import Seals
from lucos.disks.guest.uploads import Uploads
from lucos.disks.migration.disk_transfer import disk_handlers
from lucos.disks.mirrors.local import activity_log
from lucos.disks.nbd import protocol as wire
from lucos.disks.nbd.core import block_map
from lucos.disks.nbd.server import NbdServer
from lucos.disks.pools.layout import in_all_pools
from lucos.disks.pools.mover import PoolMover
from lucos.disks.replicas import link, primary, secondaries
from lucos.disks.replication.durability import Durability
from lucos.disks.scrub.protocol import ScrubServer
from lucos.images.blobs import Blobs
from lucos.images.blobs.catalogue import Catalogue
from lucos.images.disk import Disk
from lucos.images.peers import Peer, Peers
from lucos.images.stores.chunk_server import ChunkServer, Handler, handler
from lucos.images.stores.wire import Dialler, Op, Timeouts
from lucos.lab.processes import PATIENCE_S, wait_until
from lucos.storage.backups.sealed_disks import seal_reader
from support.images.medium import Medium
from support.images.memory_store import MemoryStore
from support.images.mirrors import read
from support.images.nbd_client import Client

CHUNK, CELL, CELLS = 4096, 512, 24
ROOT, DATA = "shop.db", "data+disk"
ACTIONS = {
    "write": 30,
    "flush": 15,
    "commit_to_a_log": 15,
    "write_on_a_full_disk": 2,
    "flush_on_a_broken_disk": 2,
    "checkpoint": 3,
    "resize": 2,
    "detach_or_attach": 2,
    "stop_and_start": 2,
    "stop_and_revive": 2,
    "migrate": 3,
    "change_durability": 2,
    "restart_service": 3,
    "crash": 2,
    "crash_other_host": 3,
    "write_at_risk": 2,
    "lose_other_host": 3,
    "stop_and_take_over": 2,
    "lose_host": 4,
}


class Host:
    certificates = None

    def __init__(self, folder: Path, blobs: Blobs, disks: str = "disks") -> None:
        self.name, self.folder, self.blobs, self.disks_dir = folder.name, folder, blobs, folder / disks
        folder.mkdir()
        self.start()

    def start(self) -> None:
        def dial(address: str) -> Dialler:
            return Dialler("127.0.0.1", int(address.rpartition(":")[2]), self.certificates, Timeouts())

        self._stack = stack = ExitStack()
        handlers: dict[int, Handler] = {}
        nbd = stack.enter_context(closing(NbdServer([], f"unix:{self.folder}/nbd")))
        self.peers = stack.enter_context(closing(Peers(self.name)))
        server = ChunkServer("127.0.0.1", 0, handlers, self.certificates)
        self.peer, self.address = Peer(self.name, "127.0.0.1", server.port), f"127.0.0.1:{server.port}"
        self.disks = GuestDisks(self.disks_dir, self.blobs, nbd, self.address, dial, self.peers)
        stack.callback(self.disks.close)
        stack.callback(server.close)
        stack.callback(self.disks.replication.secondaries.hang_up)
        handlers |= {
            **disk_handlers(self.disks.outgoing, self.disks.incoming),
            **self.disks.replication.journals.handlers,
            **self.disks.replication.secondaries.handlers,
            **self.peers.handlers,
        }
        self.mover = PoolMover(self.disks)
        handlers |= ScrubServer(
            self.disks.replication.secondaries, self.disks_dir, self.mover.progress
        ).handlers
        self.durability = Durability(self.disks, self.blobs)
        self.store = Uploads(self.disks, self.blobs).store
        self.seals = stack.enter_context(closing(Seals(self.disks, self.blobs)))
        handlers[Op.SEAL_READ] = handler(seal_reader(self.seals))
        self.tasks = ImageTasks(self.blobs, self.disks.replication)

    def stop(self) -> None:
        self._stack.close()

    def sweep(self) -> None:
        """As after a day in which no replica was written."""
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(secondaries, "SILENT_S", -1.0)
            patch.setattr(secondaries, "RESUME_MIN_S", 0.0)
            patch.setattr(secondaries, "RESUME_MAX_S", 0.0)
            for _ in range(2):
                self.disks.replication.sweep()

    def served(self, disk: str) -> Disk:
        return self.disks.mirror(disk)

    def replica(self, disk: str) -> str:
        """Wait until a replicated disk is as safe as it should be; the host of its replica."""
        found = self.disks.replication.primaries[disk]

        def is_safe() -> bool:
            found.poll()
            return not found.risk

        wait_until(is_safe, PATIENCE_S, f"a replica of {disk}")
        return found.replica


def hurry(patch: pytest.MonkeyPatch) -> None:
    """Flushes do not wait for an unreachable replica, and the search for another never pauses."""
    patch.setattr(primary, "PATIENCE_S", 0.0)
    patch.setattr(primary, "SEARCH_S", 0.0)


class Model:
    """What each cell of a disk may hold: `now`, after a `crash` of its host, and after the `loss` of that."""

    def __init__(self) -> None:
        self.now, self.crash, self.loss = ([{255} for _ in range(CELLS)] for _ in range(3))

    def copy(self) -> list[set[int]]:
        return [set(cell) for cell in self.now]


class VmHistory:
    """`names` has the disks that the VM has now on `host`."""

    actions, pool = ACTIONS, "default"

    def __init__(self, chance: Random, folder: Path, patch: pytest.MonkeyPatch) -> None:
        self.chance, self.patch, self.medium = chance, patch, Medium(patch, chance)
        hurry(patch)
        patch.setattr(block_map, "SLOW_FLUSH_S", 600.0)
        patch.setattr(link, "BATCH_BYTES", chance.choice((CELL, 1 << 16)))
        self.blobs = Blobs([MemoryStore()])
        blob = self.blobs.create(chunk_bytes=CHUNK)
        self.blobs.write(blob, 0, b"\xff" * (CELLS * CELL))
        Catalogue(self.blobs).add("base", blob)
        self.hosts = [Host(folder / name, self.blobs) for name in ("h1", "h2", "h3")]
        self.introduce()
        self.host, self.replicated, self._numbers = self.hosts[0], True, count(1)
        self.host.disks.images.make(DATA, 0, "base")
        self.models = {ROOT: Model(), DATA: Model()}
        self.names: dict[str, str] = {}
        for vm in self.models:
            self.attach(vm)

    def run(self) -> None:
        for action in self.chance.choices([*self.actions], [*self.actions.values()], k=30):
            getattr(self, action)()
        self.lose_host()

    def close(self) -> None:
        for host in self.hosts:
            host.stop()
        self.blobs.close()

    def introduce(self) -> None:
        for host in self.hosts:
            host.peers.know(other.peer for other in self.hosts if other is not host)

    def other(self) -> Host:
        return self.chance.choice([host for host in self.hosts if host is not self.host])

    def attach(self, vm: str, *, force: bool = False, former: str = "", source: str = "") -> None:
        name = f"disk{next(self._numbers)}"
        self.host.disks.attach(
            Attach(
                name,
                "base",
                vm,
                again=True,
                force=force,
                former=former,
                source=source,
                replicated=self.replicated,
                pool=self.pool,
            )
        )
        self.host.durability.replicate(name, vm, "base", self.replicated)
        self.names[vm], model = name, self.models[vm]
        self.poll(vm)
        self.wait_whole(name)
        model.crash, model.loss = model.copy(), model.copy()
        self.protect()

    def wait_whole(self, name: str) -> None:
        others = [host.disks.folder(name).path for host in self.hosts if host is not self.host]
        wait_until(lambda: not any(folder.exists() for folder in others), 30.0, "the release")

    def protect(self) -> None:
        """Wait until the disks that are replicated have their replicas."""
        for name in self.names.values():
            if self.replicated and name in self.host.disks.replication.primaries:
                self.host.replica(name)

    def end(self, host: Host, vm: str, name: str) -> int:
        """The version in which the store has the disk; 0 if it is superseded, or never came."""
        host.disks.end(name, vm, "base")
        version = host.store(name, vm) if host.disks.folder(name).exists else 0
        host.disks.drop(name)
        return version

    def poll(self, vm: str) -> None:
        data, now = read(self.host.disks.mirror(self.names[vm])), self.models[vm].now
        assert len(data) == len(now) * CELL
        for at, cell in enumerate(now):
            assert {*data[at * CELL : (at + 1) * CELL]} <= cell, (
                f"cell {at} of {vm}: {data[at * CELL]}, not {cell}"
            )
            now[at] = {*data[at * CELL : (at + 1) * CELL]}  # the guest has seen it

    def write(self) -> None:
        vm, name = self.chance.choice([*self.names.items()])
        model, disk = self.models[vm], self.host.served(name)
        first = self.chance.randrange(len(model.now))
        cells = range(first, min(first + self.chance.choice((1, 3, 17)), len(model.now)))
        value = next(self._numbers) % 255 if self.chance.random() < 0.85 else 0
        for at in cells:
            for may in (model.now, model.crash, model.loss):
                may[at].add(value)
        if value:
            disk.write(first * CELL, memoryview(bytes([value]) * (len(cells) * CELL)))
        else:
            disk.zero(first * CELL, len(cells) * CELL)
        for at in cells:
            model.now[at] = {value}

    def flush(self) -> None:
        for vm, name in self.names.items():
            self.host.served(name).flush()
            model = self.models[vm]
            model.crash = model.copy()
            if self.replicated:
                model.loss = model.copy()

    def commit_to_a_log(self) -> None:
        """Overwrites and flushes over NBD, which the core serves. The next action finds it at work."""
        vm, name = self.chance.choice([*self.names.items()])
        model = self.models[vm]
        at = self.chance.randrange(len(model.now))
        with Client(f"{self.host.folder}/nbd") as guest, self.patch.context() as patch:
            patch.setattr(activity_log, "REST_S", 0.2)  # else each flush pauses the writes
            guest.choose(name)
            for _ in range(self.chance.randrange(2, 8)):
                assert guest.ask(wire.FLUSH).error == 0
                model.crash = model.copy()
                if self.replicated:
                    model.loss = model.copy()
                value = next(self._numbers) % 255
                assert guest.ask(wire.WRITE, at * CELL, CELL, bytes([value]) * CELL).error == 0
                model.now[at] = {value}
                model.crash[at].add(value)
                model.loss[at].add(value)

    def write_on_a_full_disk(self) -> None:
        self.medium.full = True
        with suppress(OSError):
            self.write()
        self.medium.full = False
        self.flush()
        self.protect()

    def flush_on_a_broken_disk(self) -> None:
        # A merge's flush that began before the last write has no copy of it, and would report it as lost.
        for mirror in self.host.disks.mirrors():
            with mirror._unflushed._syncing:
                pass
            mirror.block_map.revoke_flushes()  # the core does not sync a disk without changes
        self.medium.broken = True
        with pytest.raises(OSError):
            self.flush()
        self.medium.broken = False
        self.flush()
        self.protect()

    def checkpoint(self) -> None:
        for vm, name in self.names.items():
            self.host.durability.save(name, vm, "base")
            if not self.replicated:
                self.models[vm].loss = self.models[vm].copy()

    def resize(self) -> None:
        vm, name = self.chance.choice([*self.names.items()])
        model, more = self.models[vm], self.chance.choice((1, 9))
        for may in (model.now, model.crash, model.loss):
            may.extend({0} for _ in range(more))
        self.host.disks.resize(name, len(model.now) * CELL)
        self.protect()
        self.poll(vm)

    def detach_or_attach(self) -> None:
        if DATA in self.names:
            self.end(self.host, DATA, self.names.pop(DATA))
        else:
            self.attach(DATA)

    def stop_and_start(self) -> None:
        before, self.host = self.host, self.chance.choice(self.hosts)
        for vm, name in self.names.items():
            self.end(before, vm, name)
            assert not before.disks.replication.lives.journals(vm)
            self.attach(vm)

    def stop_and_revive(self) -> None:
        self._stop_and_go_on(self.host)

    def stop_and_take_over(self) -> None:
        self._stop_and_go_on(self.other())

    def _stop_and_go_on(self, host: Host) -> None:
        before, self.host, names, self.names = self.host, host, self.names, {}
        for vm, name in names.items():
            model = self.models[vm]
            loss = [a | b for a, b in zip(model.loss, model.now, strict=True)]
            before.disks.end(name, vm, "base")
            if self.chance.random() < 0.5:
                before.disks.shut(name)
            self.attach(vm, former=name, source="" if host is before else before.name)
            if not self.replicated:  # the store has not got it
                model.loss = loss

    def migrate(self, target: Host | None = None) -> None:
        source, target = self.host, target or self.other()
        for name in self.names.values():
            for root in in_all_pools(target.disks_dir):
                self.medium.deleted(root.resolve() / name)
            if self.chance.random() < 0.8:
                self.precopy(name, target)
            source.disks.outgoing.send(name, target.address)
        self.write()
        if self.chance.random() < 0.2:  # the copy breaks off
            target.disks.replication.secondaries.hang_up()
            self.write()
        self.host = target
        for name in self.names.values():
            target.disks.incoming.take(name)
        self.write()
        for vm, name in self.names.items():
            self.wait_whole(name)
            self.poll(vm)
        self.protect()

    def precopy(self, name: str, target: Host) -> None:
        def is_done() -> bool:
            self.write()
            return self.host.disks.outgoing.precopy(name, target.address) is None

        wait_until(is_done, 30.0, "the copy")

    def change_durability(self) -> None:
        self.replicated = not self.replicated
        for vm, name in self.names.items():
            self.host.durability.replicate(name, vm, "base", self.replicated)
        self.protect()
        self.checkpoint()
        self.flush()

    def restart_service(self) -> None:
        host = self.chance.choice(self.hosts)
        host.stop()
        host.start()
        self.introduce()
        self.protect()

    def cut_power(self, host: Host) -> None:
        """Its mirrors keep what was flushed, and some of the rest."""
        with ExitStack() as still:
            for each in host.disks.replication.primaries.values():
                still.enter_context(each._polling)
            folders = [
                path.parent.resolve()
                for it in ("*", "pools/*/*")
                for path in host.folder.glob(f"{it}/*/state.json")
            ]
            for number, folder in enumerate(folders):
                self.medium.crash(folder, folder.parents[1] / f"crashed{number}")
        host.stop()
        for number, folder in enumerate(folders):
            if folder.exists():
                self.medium.replace(folder, folder.parents[1] / f"crashed{number}")
            shutil.rmtree(folder.parents[1] / f"crashed{number}", ignore_errors=True)
            with suppress(FileNotFoundError):
                state = json.loads((folder / "state.json").read_text())
                (folder / "state.json").write_text(json.dumps(state | {"boot": state["boot"] and "earlier"}))

    def crash(self) -> None:
        """The VM's host loses its power for a moment."""
        self.cut_power(self.host)
        self.host.start()
        self.introduce()
        for vm in self.names:
            model = self.models[vm]
            model.now = [set(cell) for cell in model.crash]
            model.loss = [a | b for a, b in zip(model.loss, model.now, strict=True)]
            self.poll(vm)
        self.protect()

    def crash_other_host(self) -> None:
        host = self.other()
        with ExitStack() as still:
            for each in self.host.disks.replication.primaries.values():
                still.enter_context(each._polling)  # or it would take the third host
            host.disks.replication.secondaries.hang_up()
            self.cut_power(host)
            self.write()
            host.start()
            self.introduce()
        self.write()
        self.protect()

    def write_at_risk(self) -> None:
        """No other host answers. A replica that misses flushed writes must not be used for failover."""
        others = [host for host in self.hosts if host is not self.host]
        with ExitStack() as still:
            for each in self.host.disks.replication.primaries.values():
                still.enter_context(each._polling)
            for host in others:
                host.stop()
            self.write()
            unflushed = [vm for vm in self.names if self.models[vm].now != self.models[vm].loss]
            self.flush()
            if self.chance.random() < 0.3:
                self.checkpoint()
            for host in others:
                host.start()
            self.introduce()
            for vm in unflushed:  # the other disks' replicas have missed nothing
                with pytest.raises(Refused, match="no replica was in sync"):
                    others[0].tasks.change(ImageTask(Verb.PROMOTE, vm, fence="fence"))
        self.protect()

    def burn(self, host: Host) -> None:
        """An empty host takes its place."""
        host.stop()
        shutil.rmtree(host.folder)
        host.folder.mkdir()
        host.start()
        self.introduce()

    def lose_other_host(self) -> None:
        self.burn(self.other())
        self.protect()

    def promote(self, vm: str, how: str = "") -> None:
        """Fail over to the replica's host."""
        fence = f"disk{next(self._numbers)}"
        for _ in range(self.chance.choice((1, 2))):
            _, (node,) = self.host.tasks.change(ImageTask(Verb.PROMOTE, vm, how, fence))
        self.attach(vm, former=fence, source="" if node == self.host.name else node)

    def lose_host(self, *, cut_off: bool | None = None) -> None:
        """The VM starts elsewhere. On a host that is only `cut_off` it writes on, and ends later."""
        lost, names, self.host = self.host, dict(self.names), self.other()
        cut_off = self.chance.random() < 0.5 if cut_off is None else cut_off
        if not cut_off:
            self.burn(lost)
        self.names = {}
        for vm, name in names.items():
            self.models[vm].now = self.models[vm].loss
            if self.replicated and self.chance.random() < 0.8:
                self.promote(vm)
            else:
                self.attach(vm, force=not self.replicated)
            if cut_off:
                with pytest.raises(OSError) if self.replicated else ExitStack():
                    lost.served(name).write(0, memoryview(bytes(range(256))))
                    lost.served(name).flush()
                with pytest.raises(LucError):
                    lost.durability.save(name, vm, "base")
                assert not self.end(lost, vm, name)

"""Which host keeps the journal of a replicated disk, and how the disk comes back when its own host is lost.

A writer puts a new journal on record, then checks that the disk is still its own. Whoever recovers the disk
takes it, then reads the records. So either the writer fails, or its journal is read and thereby closed.
"""

from __future__ import annotations

import logging
import shutil
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, suppress
from pathlib import Path
from threading import Event, Thread
from uuid import uuid4

from lucos.errors import LucError, OperationFailed, Refused, UnknownObject, Unreachable
from lucos.images.blobs import Blobs, Version
from lucos.images.blobs.catalogue import Catalogue
from lucos.images.mirrors import Mirror, MirrorSettings
from lucos.images.peers import Peers
from lucos.images.serving.journals import Journals, JournalWriter, read_journal, replay
from lucos.images.serving.lives import Journal, Lives, said
from lucos.images.serving.moving import Hosts

JOURNALS = "journals"
"""The folder, beside that of the disks, for the journals of other hosts' disks."""
REPLAYS = "replays"
"""The folder, beside that of the disks, in which journals are applied."""
SWEEP_S = 60.0
HOSTS_TRIED = 4

log = logging.getLogger(__name__)


class Replication:
    """This host's part in it; `folder` has its disks, which others reach at `address`."""

    def __init__(self, folder: Path, blobs: Blobs, hosts: Hosts, address: str, peers: Peers | None) -> None:
        self.journals = Journals(folder.with_name(JOURNALS))
        self.lives = Lives(blobs)
        self._replays = folder.with_name(REPLAYS)
        self._abandoned = [*self._replays.glob("*")]
        self._blobs = blobs
        self._hosts = hosts
        self._peers = peers
        self._here = {peers.name: address} if peers else {}
        self._closing = Event()
        self._thread = Thread(target=self._run, name="journals", daemon=True)
        self._thread.start()

    def close(self) -> None:
        self._closing.set()
        self._thread.join()
        self.journals.close()

    def sweep(self) -> None:
        self.journals.sweep(lambda: {journal.name for journal in self.lives.journals()})
        while self._abandoned:  # by a process that was killed
            with suppress(UnknownObject):
                Mirror.delete(self._abandoned[-1], self._blobs)
            shutil.rmtree(self._abandoned.pop(), ignore_errors=True)

    def create(self, vm: str, before: list[Journal], failed: str) -> tuple[Journal, JournalWriter]:
        """A new journal on the nearest host that answers; the one that has `failed` is asked last."""
        # A disk service that has just started knows no other hosts yet.
        addresses = self._others() or {journal.node: journal.address for journal in before}
        why = "this host knows no other"
        for node in sorted(addresses, key=failed.__eq__)[:HOSTS_TRIED]:
            journal = Journal(vm, uuid4().hex, node, addresses[node])
            try:
                if node not in self._here:
                    return journal, JournalWriter(self._hosts.reach(journal.address), node, journal.name)
            except (OSError, LucError) as error:
                why = f"{node}: {error}"
        hint = 'luc node ls shows which hosts are alive; durability = "host" needs no other'
        raise Unreachable(f"no other host keeps a copy of the writes to {said(vm)}: {why}", hint=hint)

    def recover(self, vm: str, fence: str) -> None:
        """Commit what the VM flushed on a lost host, which can flush and commit nothing from then on.

        `fence` is the writer afterwards, and has ended. Raises `Superseded` if the writer is later.
        """
        journals = self.lives.journals(vm)
        if self.lives.check(vm, fence) != fence and not journals and self.lives.has_newer(vm):
            raise Refused(
                f"the host that had {said(vm)} last still has what was written",
                hint="try again when that host is back; luc start --from-store goes on without it",
            )
        # Before the disk is taken from its host: without the journal that one has the only copy.
        for journal in journals:
            next(self._read(journal), None)
        self.lives.fence(vm, fence)
        if self.lives.has_journal(vm):
            latest = Catalogue(self._blobs).resolve(vm).version
            self.lives.check(vm, fence)
            version = self._blobs.fence(latest.blob, latest.epoch + 1)
            journals = self.lives.journals(vm)
            self.lives.check(vm, fence)  # so these are not the journals of a later disk
            self.replay(version, journals)
            self.lives.drop(journals)
        self.lives.end(vm, fence)

    def sealed(self, vm: str) -> list[Journal]:
        """The VM's journals, which take no more writes from here on; none if one cannot be read."""
        journals = self.lives.journals(vm)
        try:
            for journal in journals:
                next(self._read(journal), None)
        except Refused as error:
            log.warning("%s", error.message)
            return []
        return journals

    def replay(self, latest: Version, journals: list[Journal]) -> Version:
        """Commit journals on top of the latest version of a blob."""
        folder, snapshot = self._replays / uuid4().hex, self._blobs.snapshot(latest)
        try:
            with ExitStack() as stack:
                settings = MirrorSettings(learn=False)
                mirror = Mirror.create(folder, self._blobs, snapshot, settings, epoch=latest.epoch)
                stack.callback(Mirror.delete, folder, self._blobs)
                stack.enter_context(closing(mirror))
                # In any order: a journal gets batches only when it is the only one on record.
                for journal in journals:
                    for changes in self._read(journal):
                        replay(changes, mirror)
                return mirror.commit("as the VM flushed it on a lost host")
        except OSError as error:
            why = f"the journal of {said(journals[0].vm)} cannot be applied on this host: {error.strerror}"
            raise OperationFailed(why, hint="luc doctor shows whether its disk is full") from error

    def _read(self, journal: Journal) -> Iterator[memoryview]:
        node = journal.node
        address = (self._others() | self._here).get(node, journal.address)
        try:
            yield from read_journal(self._hosts.reach(address), journal.name)
        except (OSError, LucError) as error:
            raise Refused(
                f"the last writes to {said(journal.vm)} cannot be read from {node}: {error}",
                hint=f"bring back {node} or the host that had the disk; luc start --from-store gives them up",
            ) from error

    def _others(self) -> dict[str, str]:
        peers = self._peers.nearest() if self._peers else []
        return {peer.name: f"{peer.host}:{peer.port}" for peer in peers}

    def _run(self) -> None:
        while not self._closing.wait(SWEEP_S):
            try:
                self.sweep()
            except (LucError, OSError) as error:
                log.warning("old journals were not deleted: %s", error)


class Holder:
    """Commits and journals of one replicated disk. `save` commits it. Calls raise `LucError`."""

    def __init__(self, replication: Replication, vm: str, disk: str, save: Callable[[Mirror], None]) -> None:
        self._replication = replication
        self._lives = replication.lives
        self._vm = vm
        self._disk = disk
        self._save = save
        self._node = ""

    def commit(self, mirror: Mirror) -> None:
        self._lives.require(self._vm, self._disk)
        self._save(mirror)

    def renew(self, mirror: Mirror) -> JournalWriter:
        """Commit, and replace the disk's journals by a new one."""
        before = self._lives.journals(self._vm)
        self._lives.require(self._vm, self._disk)
        journal, writer = self._replication.create(self._vm, before, self._node)
        self._node = journal.node
        try:
            self._lives.note(journal)
            self.commit(mirror)
            self._lives.drop(before)
        except BaseException:
            writer.close()
            with suppress(LucError):
                self._lives.drop([journal])
            raise
        return writer

    def retire(self, mirror: Mirror) -> None:
        before = self._lives.journals(self._vm)
        self.commit(mirror)
        self._lives.drop(before)

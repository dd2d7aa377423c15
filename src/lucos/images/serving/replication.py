"""Which host keeps the journal of a replicated disk, and how the disk comes back when its own host is lost.

A writer puts a new journal on record, then checks that the disk is still its own. Whoever recovers the disk
takes it, then reads the records. So either the writer fails, or its journal is read and thereby closed.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, nullcontext, suppress
from pathlib import Path
from threading import Event, Thread
from uuid import uuid4

from lucos.errors import LucError, OperationFailed, Refused, Unreachable
from lucos.images.blobs import Blobs
from lucos.images.blobs.catalogue import Catalogue
from lucos.images.mirrors import Mirror, MirrorSettings
from lucos.images.peers import Peers
from lucos.images.serving.journals import Journals, JournalWriter, read_journal, replay
from lucos.images.serving.lives import Journal, Lives, said
from lucos.images.serving.moving import Hosts
from lucos.images.stores import StoreAway

JOURNALS = "journals"
"""The folder, beside that of the disks, for the journals of other hosts' disks."""
SWEEP_S = 60.0
HOSTS_TRIED = 4

log = logging.getLogger(__name__)


class Replication:
    """This host's part in it; `folder` has its disks, which others reach at `address`."""

    def __init__(self, folder: Path, blobs: Blobs, hosts: Hosts, address: str, peers: Peers | None) -> None:
        self.journals = Journals(folder.with_name(JOURNALS))
        self.lives = Lives(blobs)
        self._folder = folder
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

    def forget_host(self, node: str) -> None:
        """Give up the journals on a host that is gone for good."""
        self.lives.drop(journal for journal in self.lives.journals() if journal.node == node)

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

    def recover(self, vm: str, *, surely: bool = True) -> None:
        """Commit what the VM flushed on a lost host, which can flush and commit nothing from then on.

        Unless `surely`, a store that is away counts as having no record of a journal.
        """
        journals = []
        with nullcontext() if surely else suppress(StoreAway):
            journals = self.lives.journals(vm)
        if not journals:
            return
        # Before the disk is taken from its host: without the journal that one has the only copy.
        for journal in journals:
            next(self._read(journal), None)
        folder = self._folder / str(uuid4())
        self.lives.begin(vm, folder.name, same=True)
        blob = Catalogue(self._blobs).get(vm).blob
        version = self._blobs.fence(blob, self._blobs.latest(blob).epoch + 1)
        snapshot, settings = self._blobs.snapshot(version), MirrorSettings(learn=False)
        journals = self.lives.journals(vm)
        try:
            with ExitStack() as stack:
                mirror = Mirror.create(folder, self._blobs, snapshot, settings, epoch=version.epoch)
                stack.callback(Mirror.delete, folder, self._blobs)
                stack.enter_context(closing(mirror))
                # In any order: a journal gets batches only when it is the only one on record.
                for journal in journals:
                    for changes in self._read(journal):
                        replay(changes, mirror)
                mirror.commit("as the VM flushed it on a lost host")
        except OSError as error:
            why = f"the journal of {said(vm)} cannot be applied on this host: {error.strerror}"
            raise OperationFailed(why, hint="luc doctor shows whether its disk is full") from error
        self.lives.end(vm, folder.name)
        self.lives.drop(journals)

    def _read(self, journal: Journal) -> Iterator[memoryview]:
        node = journal.node
        address = (self._others() | self._here).get(node, journal.address)
        try:
            yield from read_journal(self._hosts.reach(address), journal.name)
        except (OSError, LucError) as error:
            raise Refused(
                f"the last writes to {said(journal.vm)} cannot be read from {node}: {error}",
                hint=f"bring back {node} or the host that had the disk; luc node remove {node} gives them up",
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

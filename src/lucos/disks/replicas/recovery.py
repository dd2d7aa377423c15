"""Failover of a replicated disk whose host is lost.

A disk that 0.2.0 wrote last has a journal instead of a replica. `records` has the rule for replicas.
"""

from __future__ import annotations

import logging
import shutil
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from pathlib import Path
from typing import NamedTuple
from uuid import uuid4

from lucos.actors.disks import BEHIND
from lucos.common.errors import LucError, OperationFailed, Refused, UnknownObject, Unreachable
from lucos.compat.disk_journals import read_journal, replay
from lucos.disks.guest.folders import Label
from lucos.disks.guest.generations import Generations, Journal, display_name
from lucos.disks.mirrors import Mirror, MirrorSettings
from lucos.disks.replicas.protocol import (
    OVERTAKEN,
    RECOVERED_NOTE,
    Fallback,
    Probe,
    Promotion,
    RemoteReplica,
    Unheard,
)
from lucos.disks.replicas.records import taken
from lucos.images.blobs import Blobs, Version
from lucos.images.blobs.catalogue import Catalogue
from lucos.images.stores.base import NoObject, StoreAway
from lucos.images.stores.wire import Dialler

log = logging.getLogger(__name__)


class _Rescue(NamedTuple):
    """What the replica of `record` has `found` in place of `latest`."""

    record: Journal
    latest: Version
    found: Fallback


class Recovery:
    """`reach` leads to the host of a record. Journals are applied below `replays`. Calls raise `LucError`."""

    def __init__(self, blobs: Blobs, reach: Callable[[Journal], Dialler], replays: Path) -> None:
        self._blobs = blobs
        self._generations = Generations(blobs)
        self._reach = reach
        self._replays = replays
        self._abandoned = [*replays.glob("*")]

    def sweep(self) -> None:
        while self._abandoned:  # by a process that was killed
            with suppress(UnknownObject):
                Mirror.delete(self._abandoned[-1], self._blobs)
            shutil.rmtree(self._abandoned.pop(), ignore_errors=True)

    def promote(self, vm: str, fence: str, *, behind: bool = False) -> tuple[str, ...]:
        """See `Verb.PROMOTE`. Returns its `images`, which are empty if the store has all."""
        rescue = self._find_rescue(vm, fence) if behind else None
        records = self._take(vm, fence, behind=behind, disk=fence, rescue=rescue)
        if not (records and records[0].replica):
            self._commit(vm, fence)
            return ()
        # The record stays: by it a repeated request finds the host.
        base, is_salvaging = None, False
        try:
            with self._reading(records[0]) as replica:
                base = self._fence_image(vm, fence)
                stale = behind and self._generations.verdict(records[0].name) == BEHIND
                if rescue and rescue.latest.root == base.root:
                    base = self._fall_back(base, rescue, fence)
                elif stale:
                    replica.probe(Probe(fence, base, salvage=True))  # the old host could publish till now
                is_salvaging = stale
                replica.promote(Promotion(fence, Label(vm, vm), base, salvage=stale))
        except Refused as error:
            # After a refusal, the VM starts from the store, and the replica is dropped with its seals.
            is_transient = isinstance(error.__cause__, StoreAway | Unheard | OSError)
            if rescue or (behind and is_transient) or (base and _fallback_note(base, fence)):
                raise Unreachable(error.message) from error
            if is_salvaging:
                raise OperationFailed(error.message) from error
            raise
        return (records[0].node, note) if (note := _fallback_note(base, fence)) else (records[0].node,)

    def _find_rescue(self, vm: str, fence: str) -> _Rescue | None:
        """Have a stale replica verify the version that would replace it."""
        self._generations.check(vm, fence)
        rescue = None
        for record in () if self._generations.replica(vm) else self._generations.journals(vm):
            with self._blobs.records.surely():
                latest = Catalogue(self._blobs).resolve(vm).version
            with suppress(Refused), self._reading(record) as replica:
                replica.probe(Probe(fence))  # unlike the next call, it has a timeout
                if found := replica.fallback(fence, latest):
                    rescue = rescue or _Rescue(record, latest, found)
                else:
                    replica.probe(Probe(fence, latest))
                    return None  # this replica is newer than the store
        if rescue and rescue.found.outage:
            raise Unreachable(f"the newest version cannot be verified: {rescue.found.outage}")
        return rescue

    def _fall_back(self, latest: Version, rescue: _Rescue, fence: str) -> Version:
        """Revert the image. As after any revert, the newer versions stay."""
        version, vm = rescue.found.version, rescue.record.vm
        if version.root == latest.root:
            return latest
        state = (
            f"the replica on {rescue.record.node}" if rescue.found.of_replica else f"{vm}@{version.number}"
        )
        note = f"{vm}@{latest.number} is damaged, and the newest whole state is {state} ({fence})"
        log.warning("%s", note)
        if version.size_bytes < latest.size_bytes:
            version = self._blobs.enlarge(self._blobs.branch(version), latest.size_bytes)
        return self._blobs.succeed(latest.blob, version, note, after=latest.number)

    def recover(self, vm: str, fence: str, *, behind: bool = False) -> None:
        """Commit what the VM flushed on a lost host, which can flush and commit nothing from then on.

        `fence` is the writer afterwards, and has ended. Raises `Superseded` if the writer is later.
        """
        records = self._take(vm, fence, behind=behind)
        self._commit(vm, fence, [record for record in records if record.replica])

    def sealed(self, vm: str, *, behind: bool = False) -> list[Journal]:
        """The records of the replica or journals with all flushed writes; empty if they are unreadable.

        The journals accept no more writes afterwards. `behind` is as for `promote`.
        """
        try:
            return self._readable(vm, self._generations.journals(vm), behind=behind)
        except Refused as error:
            log.warning("%s", error.message)
            return []

    def probe_stale(self, vm: str, disk: str, seal: str = "") -> tuple[int, tuple[str, ...]]:
        """See `Verb.PROBE` with `BEHIND`."""
        generations, number, hosts = self._generations, 0, []
        for record in (it for it in generations.journals(vm) if generations.verdict(it.name) == BEHIND):
            with self._blobs.records.surely():
                latest = Catalogue(self._blobs).resolve(vm).version
            try:
                with self._reading(record) as replica:
                    replica.probe(Probe(over=latest, seal=seal, salvage=bool(seal)))
                hosts.append(record.node)
            except Refused as error:
                # A restore's versions have no data, and a seal may be older than the replica.
                is_commit = not (latest.data_in or latest.seal)
                if OVERTAKEN in error.message and is_commit and generations.writer(vm) == disk:
                    generations.drop([record])
                    number = latest.number
        return number, tuple(hosts)

    def replay(self, latest: Version, records: list[Journal]) -> Version:
        """Commit a replica, or journals, on top of the latest version of a blob."""
        if records[0].replica:
            with self._reading(records[0]) as replica:
                return replica.commit(latest)
        folder, snapshot = self._replays / uuid4().hex, self._blobs.snapshot(latest)
        try:
            with ExitStack() as stack:
                settings = MirrorSettings(learn=False)
                mirror = Mirror.create(folder, self._blobs, snapshot, settings, epoch=latest.epoch)
                stack.callback(Mirror.delete, folder, self._blobs)
                stack.enter_context(closing(mirror))
                # In any order: a journal gets batches only when it is the only one on record.
                for journal in records:
                    for changes in self._read(journal):
                        replay(changes, mirror)
                return mirror.commit(RECOVERED_NOTE)
        except OSError as error:
            why = (
                f"the journal of {display_name(records[0].vm)} "
                f"cannot be applied on this host: {error.strerror}"
            )
            raise OperationFailed(why, hint="luc doctor shows whether its disk is full") from error

    def _take(
        self, vm: str, fence: str, *, behind: bool = False, disk: str = "", rescue: _Rescue | None = None
    ) -> list[Journal]:
        """Make `fence` the writer if the flushed writes are readable.

        Returns the records that locate them.
        """
        records, writer = self._generations.journals(vm), self._generations.check(vm, fence)
        if writer != fence and not records and self._generations.has_newer(vm):
            raise _only_there(vm)
        # Before the disk is taken from its host: that one may have the only copy.
        found = [rescue.record] if rescue else self._readable(vm, records, behind=behind, disk=disk)
        if found and found[0].replica:
            verdict = self._generations.judge(found[0].name, taken(writer))
            if found[0] not in self._generations.journals(vm):
                self._generations.drop(found)  # the verdict, which came after the record had gone
                raise Refused(f"{display_name(vm)} has another replica by now", hint="try again")
            if verdict == BEHIND and not behind:
                raise _only_there(vm)
            if self._generations.writer(vm) not in (writer, fence):
                raise Refused(f"{display_name(vm)} has begun again meanwhile", hint="try again")
        self._generations.fence(vm, fence)
        return found

    def _commit(self, vm: str, fence: str, replica: list[Journal] | None = None) -> None:
        if self._generations.has_journal(vm):
            version = self._fence_image(vm, fence)
            records = self._generations.journals(vm)
            self._generations.check(vm, fence)  # so these are not the records of a later disk
            if replica:  # a commit may have overtaken a stale one before the fence
                self._readable(vm, replica, behind=True)
            if found := replica or [record for record in records if not record.replica]:
                self.replay(version, found)
            self._generations.drop(records)
        self._generations.end(vm, fence)

    def _fence_image(self, vm: str, fence: str) -> Version:
        with self._blobs.records.surely():
            latest = Catalogue(self._blobs).resolve(vm).version
        self._generations.check(vm, fence)
        return latest if _fallback_note(latest, fence) else self._blobs.fence(latest.blob, latest.epoch + 1)

    def _readable(
        self, vm: str, records: list[Journal], *, behind: bool = False, disk: str = ""
    ) -> list[Journal]:
        """Select the record of one reachable replica, or else all journals. Raises `Refused`."""
        replicas = [record for record in records if record.replica]
        stale = [record for record in replicas if self._generations.verdict(record.name) == BEHIND]
        tries = [(record, None) for record in replicas if record not in stale]
        latest = Catalogue(self._blobs).resolve(vm).version if behind and stale else None
        error = None
        for record, over in (*tries, *((record, latest) for record in stale if latest)):
            try:
                with self._reading(record) as replica:
                    replica.probe(Probe(disk, over, salvage=bool(disk)))
                return [record]
            except Refused as refused:
                error = error or refused
        journals = [record for record in records if not record.replica]
        if replicas and not journals:
            raise error or _only_there(vm)
        for journal in journals:
            next(self._read(journal), None)
        return journals

    @contextmanager
    def _reading(self, record: Journal) -> Iterator[RemoteReplica]:
        node = record.node
        try:
            yield RemoteReplica(self._reach(record), record.replica)
        except (OSError, LucError, NoObject) as error:
            raise Refused(
                f"the last writes to {display_name(record.vm)} cannot be read from {node}: {error}",
                hint=f"bring back {node} or the host that had the disk; luc start --from-store gives them up",
            ) from error

    def _read(self, journal: Journal) -> Iterator[memoryview]:
        with self._reading(journal):
            yield from read_journal(self._reach(journal), journal.name)


def _fallback_note(version: Version, fence: str) -> str:
    """Why the promotion of `fence` has published this version; "" if it has not."""
    text, found, _ = version.note.partition(f" ({fence})")
    return text if found else ""


def _only_there(vm: str) -> Refused:
    return Refused(
        f"the host that had {display_name(vm)} last still has what was written, and no replica was in sync",
        hint="try again when that host is back; luc start --from-store continues without it",
    )

"""A backup repository: all operations that need only the target and its key."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from typing import NamedTuple, Self

import msgspec

from lucos.common.errors import Refused, UnknownObject
from lucos.images.blobs import Snapshot
from lucos.images.formats.qemu import Progress
from lucos.images.formats.writer import export_disk
from lucos.images.stores.base import NoObject, StoreFailed
from lucos.storage.repository.contents import Content, Document, StoredContent
from lucos.storage.repository.index import open_index
from lucos.storage.repository.manifests import (
    BACKUPS,
    ID,
    Backup,
    Disk,
    Stream,
    backup_ids,
    read_manifest,
    read_manifests,
    write_manifest,
)
from lucos.storage.repository.notes import add_note, damaged_backups, damaged_slots, read_notes
from lucos.storage.repository.packs import Packs, add_slots
from lucos.storage.repository.pages import Pages, Sequential
from lucos.storage.repository.pieces import with_pieces
from lucos.storage.repository.prune import Prune, Pruned
from lucos.storage.repository.sessions import Sessions
from lucos.storage.repository.streams import StreamWriter
from lucos.storage.repository.target import Damaged, Objects, Target, create, exists
from lucos.storage.repository.verify import Lost, Scrub, Verified, verify
from lucos.storage.repository.writer import Writer


class Source(NamedTuple):
    """A disk to back up; see `Disk`."""

    snapshot: Snapshot | Content
    about: Mapping[str, str] = {}
    parts: Mapping[str, Snapshot] = {}
    nvram: Mapping[str, bytes] = {}


def quiet(_step: str, _done_bytes: int, _total_bytes: int) -> None:
    """A `Progress` that shows nothing."""


class Repository:
    """An open backup repository. Calls block. Many processes and hosts may use it at once."""

    def __init__(self, objects: Objects, cache: Path | None) -> None:
        self._objects = objects
        self._cache = cache
        self.id, self.address = objects.id, objects.address
        self.pages = Pages(Packs(objects))
        self.sessions = Sessions(objects)

    @staticmethod
    def exists(address: str, credentials: Mapping[str, str] | None = None) -> bool:
        return exists(address, credentials or {})

    @staticmethod
    def create(target: Target) -> None:
        """Create a repository. Raises `AlreadyExists`, or `Refused` if its file system is not mounted."""
        create(target)

    @classmethod
    def open(cls, target: Target, cache: Path | None = None) -> Self:
        """Raises `UnknownObject` where no repository is, and `Refused` for a wrong key.

        Without a folder for a `cache`, each backup of disks and each prune reads the indexes of all packs.
        """
        return cls(Objects(target), cache)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        with closing(self._objects), suppress(StoreFailed):  # a read-only target
            failed, self.pages.failed = self.pages.failed, {}
            if failed:
                add_note(self._objects, failed)

    def backups(self) -> list[Backup]:
        """All backups, oldest first. Omits those with a damaged manifest, which `verify` reports."""
        found = [each for each in read_manifests(self._objects).values() if isinstance(each, Backup)]
        return sorted(found, key=lambda backup: (backup.time_s, backup.id))

    def manifests(self, known: dict[str, Backup] | None = None) -> dict[str, Backup | Damaged]:
        """All manifests by id. `known` is a cache, updated in place: manifests never change."""
        ids, had = backup_ids(self._objects), dict(known or {})
        found: dict[str, Backup | Damaged] = {each: had[each] for each in ids if each in had}
        found |= read_manifests(self._objects, [each for each in ids if each not in had])
        if known is not None:
            known.clear()
            known.update({name: each for name, each in found.items() if isinstance(each, Backup)})
        return found

    def backup(self, backup_id: str) -> Backup:
        with suppress(NoObject):
            if ID.fullmatch(backup_id):
                return read_manifest(self._objects, backup_id)
        raise self._unknown(backup_id)

    def damaged(self) -> set[str]:
        """The ids of the backups that were damaged when they were last verified."""
        found = damaged_backups(read_notes(self._objects))
        return found and found & {*backup_ids(self._objects)}

    def disk(self, backup: Backup, name: str) -> Disk:
        if name not in backup.disks:
            hint = f"it has {', '.join(backup.disks) or 'none'}"
            raise UnknownObject(f"the backup {backup.id} has no disk {name}", hint=hint)
        return backup.disks[name]

    def document(self, backup: Backup, name: str) -> bytes:
        if name not in backup.documents:
            raise UnknownObject(f"the backup {backup.id} has no document {name}")
        return self.pages.content(backup.documents[name])

    def export(
        self,
        backup: Backup,
        disk: str,
        path: Path,
        progress: Progress | None = None,
        *,
        format: str = "raw",
        force: bool = False,
        salvage: bool = False,
    ) -> list[tuple[int, int]]:
        """Write a disk to a file or a device, as `export_disk` does.

        With `salvage`, damaged ranges become zeros. Returns their (offset, size) in bytes.
        """
        with closing(Sequential(self.pages, self.disk(backup, disk), salvage=salvage)) as stream:
            export_disk(stream, path, format, force=force, cached=False, progress=progress or quiet)
            return stream.unreadable()

    def write(
        self,
        name: str,
        disks: Mapping[str, Source] | None = None,
        documents: Mapping[str, bytes] | None = None,
        labels: Mapping[str, str] | None = None,
        *,
        time_s: float = 0.0,
        backup_id: str = "",
        progress: Progress | None = None,
        piece_bytes: int = 0,
        parent: str = "",
    ) -> Backup:
        """Make a backup. If that fails, the next one uses the packs that arrived.

        With `piece_bytes`, new chunks of disks are stored in pieces, which 0.3.0 cannot restore.
        What is unchanged since the backup `parent` is not read.
        """
        disks, progress, time_s = disks or {}, progress or quiet, time_s or time.time()
        with self._writing(name, backup_id, progress, refresh=bool(disks)) as (session, writer):
            before: Mapping[str, Disk] = {}
            with suppress(UnknownObject, Damaged):
                before = self.backup(parent).disks
            written = _write_disks(writer, disks, progress, piece_bytes, before)
            streams = {key: _write_whole(writer, Document(data)) for key, data in (documents or {}).items()}
            writer.flush()
            backup = Backup(
                id=session,
                name=name,
                time_s=time_s,
                labels={**(labels or {})},
                disks=written,
                documents=streams,
                read_bytes=writer.read_bytes,
                sent_bytes=writer.sent_bytes,
            )
            self._publish(backup)
            return backup

    def remove(self, ids: Sequence[str]) -> None:
        """Delete backups, ignoring missing ones. `prune` frees their space."""
        if wrong := [each for each in ids if not ID.fullmatch(each)]:
            raise self._unknown(wrong[0])
        self._objects.delete(BACKUPS + each for each in ids)

    def verify(
        self,
        ids: Sequence[str] = (),
        progress: Progress | None = None,
        *,
        fetch: Callable[[bytes], bytes | None] = lambda _: None,
        scrub: Scrub | None = None,
    ) -> Verified:
        """Read these backups back, or all, and repair them.

        Good copies come from later backups, or from `fetch`, which gets a chunk's hash.
        """

        def repair(lost: Lost) -> int:
            with self._writing("", "", progress or quiet, refresh=True) as (session, writer):
                good = with_pieces(fetch, self.pages, {each.hash for each in lost})
                copies = {each[1:]: writer.copy(each.hash, good, page=page) for each, page in lost.items()}
                replaced = {old: new for old, new in copies.items() if new}
                writer.flush()
                self.sessions.check(session)
                add_note(self._objects, {}, replaced=replaced)
                return len(replaced)

        if unknown := ids and {*ids} - {*backup_ids(self._objects)}:
            raise self._unknown(min(unknown))
        return verify(self.pages, ids, progress or quiet, repair, scrub)

    def prune(
        self, abandon: Sequence[str] = (), progress: Progress | None = None, spare: Sequence[str] = ()
    ) -> Pruned:
        """Free unreferenced data. `abandon` ends sessions, such as those of a lost host.

        The uploads of the failed backups in `spare` are kept for a retry.
        """
        with open_index(self.pages.packs, self._cache) as index:
            # With its own reader: `close` must not note damage that was pruned.
            return Prune(Pages(self.pages.packs), index, progress or quiet).run(abandon, spare)

    @contextmanager
    def _writing(
        self, name: str, session_id: str, progress: Progress, *, refresh: bool
    ) -> Iterator[tuple[str, Writer]]:
        """A session, and a writer that uses no chunk that is damaged or about to be pruned."""
        self.sessions.open()  # for a prune on another host, which cannot see that a process here is dead
        plans = {plan: slots for plan, slots in self.sessions.plans().items() if slots is not None}
        with (
            self.sessions.during("backup", name, plans, session_id) as session,
            open_index(self.pages.packs, self._cache) as index,
        ):
            # In this order: once a plan has gone, the packs are as it left them.
            avoided = damaged_slots(read_notes(self._objects))
            for slots in (*plans.values(), *self.sessions.plans().values()):
                add_slots(avoided, slots or {})
            if refresh:
                index.refresh(progress)
            with closing(Writer(self.pages, index, avoided, session)) as writer:
                yield session, writer

    def _publish(self, backup: Backup) -> None:
        self.sessions.check(backup.id)
        write_manifest(self._objects, backup)
        try:
            self.sessions.check(backup.id)
        except Refused:
            with suppress(StoreFailed):
                self.remove([backup.id])
            raise

    def _unknown(self, backup_id: str) -> UnknownObject:
        return UnknownObject(f"there is no backup {backup_id!r} in {self.address}", hint="luc backup ls")


def _write_whole(writer: Writer, content: Content) -> Stream:
    return StreamWriter(writer, content).run()


def _write_disks(
    writer: Writer,
    disks: Mapping[str, Source],
    progress: Progress,
    piece_bytes: int,
    before: Mapping[str, Disk],
) -> dict[str, Disk]:
    written, done_bytes = {}, 0
    total_bytes = sum(source.snapshot.size_bytes for source in disks.values())
    for name, source in disks.items():
        content: Content = StoredContent(it) if isinstance(it := source.snapshot, Snapshot) else it
        disk = StreamWriter(writer, content, piece_bytes, before.get(name))
        stream = disk.run(lambda at: progress("sending", done_bytes + at, total_bytes))  # noqa: B023
        done_bytes += stream.size_bytes
        written[name] = Disk(
            **msgspec.structs.asdict(stream),
            codec=content.codec,
            seal=content.seal,
            about={**source.about},
            parts={key: _write_whole(writer, StoredContent(part)) for key, part in source.parts.items()},
            nvram={key: _write_whole(writer, Document(data)) for key, data in source.nvram.items()},
        )
    return written

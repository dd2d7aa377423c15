"""The files of one disk on this host: its mirror's folder, and its record beside that."""

from __future__ import annotations

import errno
import logging
import os
from contextlib import suppress
from pathlib import Path
from threading import RLock
from typing import Annotated, Any

import msgspec
from msgspec.structs import asdict, replace

from lucos.common.errors import Refused
from lucos.compat.disk_markers import MARKERS, delete_markers, read_markers, write_markers
from lucos.disks.guest.cloud_init_seeds import SEED
from lucos.disks.mirrors.base import FILE as MIRROR_STATE
from lucos.disks.pools.layout import MOVING, in_all_pools, in_pool, is_mounted
from lucos.disks.state.ownership import NotOwned
from lucos.disks.state.record import DiskEvent, DiskRecord, DiskState, next_state
from lucos.disks.state.record_file import read_record, write_record
from lucos.model.ready import ready

RECORD = ".record"
FRESH = " fresh"

log = logging.getLogger(__name__)


@ready
class Label(msgspec.Struct, frozen=True):
    """A disk's `volume` and `origin` image. A `fresh` disk is discarded when its VM stops."""

    volume: Annotated[str, msgspec.Meta(pattern=r"^[A-Za-z0-9][A-Za-z0-9_.+-]*\Z", max_length=255)]
    origin: Annotated[str, msgspec.Meta(max_length=1024)] = ""
    fresh: bool = False

    def record(self, **fields: Any) -> DiskRecord:
        """The record of a new disk with this label."""
        return DiskRecord(**asdict(self), **fields)


def disk_names(root: Path) -> set[str]:
    """The disks of which `root` has any file."""
    ours = (path for path in root.iterdir() if path.is_dir() or path.suffix in (RECORD, SEED, *MARKERS))
    return {path.name if path.is_dir() else path.stem for path in ours} - {MOVING}


class DiskFolder:
    """The disk `name` in `root`, which need not exist. Thread-safe.

    The record is read once, so only the object from `ServedDisks.folder` may change it.
    """

    def __init__(self, root: Path, name: str) -> None:
        self.name = name
        self.root = root
        self._home = root / name
        self.record_path = root / f"{name}{RECORD}"
        self.reserved_until_s = 0.0
        """See `loan.RESERVED_S`."""
        self.progress = ""
        """Of a failover that copies the disk, as text for users."""
        self.disowned = False
        self._lock = RLock()
        self._record: DiskRecord | None = None
        self._written: DiskRecord | None = None

    @property
    def path(self) -> Path:
        """Changes with the disk's pool, while the disk is locked and closed."""
        return in_pool(self.root, key) / self.name if (key := self.record.pool) else self._home

    @property
    def exists(self) -> bool:
        """False only if the disk is surely missing. In an unavailable pool it counts as existing."""
        key = self.record.pool
        if not is_mounted(self.root, key):
            return True
        try:
            (self.path / MIRROR_STATE).stat()
        except (FileNotFoundError, NotADirectoryError):
            return not is_mounted(self.root, key) or (key != self.record.pool and self.exists)
        except OSError:
            if not key:
                raise
        return True

    @property
    def has_files(self) -> bool:
        """Whether it has a record or a folder. Unlike `exists`, this asks no other pool."""
        return self.record_path.exists() or self._home.exists()

    @property
    def known_state(self) -> DiskState | None:
        """None until the record has been read."""
        return record.state if (record := self._record) else None

    @property
    def record(self) -> DiskRecord:
        if record := self._record:
            return record
        with self._lock:
            self._record = self._record or self._read()
            return self._record

    @property
    def state(self) -> DiskState:
        return self.record.state

    @property
    def ended(self) -> bool:
        return self.state.stopped

    @property
    def left(self) -> bool:
        return self.state.handed_over

    @property
    def untold(self) -> bool:
        return bool(self.record.unclaimed)

    @property
    def label(self) -> Label | None:
        try:
            return msgspec.convert(self.record, Label, from_attributes=True)
        except msgspec.ValidationError:
            return None

    @property
    def vm(self) -> str:
        """Names its worker. An earlier release's disk may count as a VM of its own."""
        return self.record.policy.group or self.record.volume or self.name

    @property
    def fresh(self) -> bool:
        return self.record.fresh

    def create(self, record: DiskRecord) -> None:
        with self._lock:
            self._write(record)

    def apply(self, event: DiskEvent, *, best_effort: bool = False, **fields: Any) -> None:
        """Change the state and `fields` at once. Raises `Refused` if `DISK_LIFE` forbids the event."""
        with self._lock:
            if (state := next_state(self.state, event)) is None:
                raise Refused(
                    f"cannot {event} the disk {self.name}, whose state is {self.state}",
                    hint="luc disk ls shows which host has it",
                )
            self.update(state=state, best_effort=best_effort, **fields)

    def update(self, *, best_effort: bool = False, **fields: Any) -> None:
        """Change the record durably, or raise `OSError`. Does nothing if the disk was deleted.

        With `best_effort`, a change that the drive refuses holds in memory until `persist` succeeds.
        """
        with self._lock:
            record = replace(self.record, **fields)
            if record == self.record or not (self._written or self.exists):
                return
            try:
                self._write_or_mark(record)
            except OSError:
                if not best_effort:
                    raise
            self._record = record

    def persist(self) -> None:
        """Write a record that is only in memory, or in an earlier release's marker files."""
        with self._lock:
            if self.record != self._written and self.exists:
                self._write(self.record)

    def write_label(self, label: Label) -> None:
        self.update(label_hint="", **asdict(label))

    def mark_untold(self, label: Label) -> None:
        self.update(unclaimed=f"{label.volume}{FRESH if label.fresh else ''}")

    def delete_record(self) -> None:
        with self._lock:
            delete_markers(self._home)
            self.record_path.unlink(missing_ok=True)
            self._record = self._written = None

    def _read(self) -> DiskRecord:
        if not self.record_path.exists():
            marked = read_markers(self._home)
            if not self.record_path.exists():  # else the service has converted them meanwhile
                return marked
        try:
            self._written = msgspec.json.decode(read_record(self.record_path), type=DiskRecord)
        except FileNotFoundError:  # the service has just deleted the disk
            return DiskRecord()
        except msgspec.MsgspecError:
            log.error("%s is damaged, so the disk counts as stopped", self.record_path)
            found = (it.parent.name for it in in_all_pools(self.root)[1:] if os.path.isdir(it / self.name))
            return DiskRecord(DiskState.STOPPED, pool=next(found, ""))
        return self._written

    def _write(self, record: DiskRecord) -> None:
        if self.disowned:
            raise NotOwned(self.name)
        first = self._written is None
        write_record(self.record_path, msgspec.json.encode(record))
        self._record = self._written = record
        if first:
            with suppress(OSError):  # the record overrides them
                delete_markers(self._home)

    def _write_or_mark(self, record: DiskRecord) -> None:
        try:
            self._write(record)
        except OSError as error:
            full = error.errno in (errno.ENOSPC, errno.EDQUOT) and record.stray_pool is None
            if not full or self.record_path.exists() or not write_markers(self._home, record):
                raise

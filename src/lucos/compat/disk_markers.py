"""The marker files in which 0.3.0 and earlier kept a disk's state.

A disk keeps them until its drive has space for a record. `folder` is always the disk's folder.
"""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path

import msgspec
from msgspec.structs import replace

from lucos.common.atomic_files import sync_folder, write_durably
from lucos.disks.replicas.choice import Policy
from lucos.disks.state.record import DISK_LIFE, DiskRecord, DiskState

LEFT = "left"
"""The only marker inside the folder. The others are suffixes of the folder's name."""
_TEXT_FIELDS = {
    ".begun": "unclaimed",
    ".replicated": "owner",
    ".source": "source",
    ".source-host": "source_host",
    ".offered": "offer",
}
MARKERS = (".volume", ".policy", *_TEXT_FIELDS, ".ended", ".withdrawn", LEFT)


def read_markers(folder: Path) -> DiskRecord:
    return _decode(_read(folder))


def write_markers(folder: Path, record: DiskRecord) -> bool:
    """Returns False, and writes nothing, if markers cannot express the record.

    A change of state only creates or deletes empty files, which a full drive allows.
    """
    before, after = _encode(read_markers(folder)), _encode(record)
    if _decode(after) != record:
        return False
    for marker in MARKERS:
        path = _path(folder, marker)
        if marker in after and after[marker] != before.get(marker):
            write_durably(path, after[marker].encode())
        elif marker in before and marker not in after:
            path.unlink(missing_ok=True)
            sync_folder(path.parent)
    return True


def delete_markers(folder: Path) -> None:
    for marker in _read(folder):  # a read-only drive refuses to delete even a missing file
        _path(folder, marker).unlink(missing_ok=True)


def _path(folder: Path, marker: str) -> Path:
    return folder / LEFT if marker == LEFT else folder.with_name(folder.name + marker)


def _read(folder: Path) -> dict[str, str]:
    found = {}
    for marker in MARKERS:
        with suppress(FileNotFoundError):
            found[marker] = _path(folder, marker).read_text(errors="replace")
    return found


def _decode(markers: dict[str, str]) -> DiskRecord:
    state = DiskState.STOPPED if ".ended" in markers else DiskState.ACTIVE
    if LEFT in markers or ".withdrawn" in markers:
        state = DISK_LIFE[state, "hand over" if LEFT in markers else "withdraw"]
    volume, _, origin = markers.get(".replicated", "").partition("\n")
    record = DiskRecord(volume=volume, origin=origin)
    with suppress(msgspec.MsgspecError):
        record = msgspec.json.decode(markers.get(".volume", ""), type=DiskRecord)
    with suppress(msgspec.MsgspecError):
        record = replace(record, policy=msgspec.json.decode(markers.get(".policy", ""), type=Policy))
    texts = {field: markers.get(marker, "") for marker, field in _TEXT_FIELDS.items()}
    return replace(
        record, state=state, label_hint="" if record.volume else markers.get(".ended", ""), **texts
    )


def _encode(record: DiskRecord) -> dict[str, str]:
    label = DiskRecord(volume=record.volume, origin=record.origin, fresh=record.fresh)
    markers = {marker: getattr(record, field) or None for marker, field in _TEXT_FIELDS.items()} | {
        ".volume": msgspec.json.encode(label).decode() if record.volume else None,
        ".policy": msgspec.json.encode(record.policy).decode() if record.policy != Policy() else None,
        ".ended": record.label_hint if record.state.stopped else None,
        ".withdrawn": "" if record.state.withdrawn else None,
        LEFT: "" if record.state.handed_over else None,
    }
    return {marker: text for marker, text in markers.items() if text is not None}

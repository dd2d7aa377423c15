"""Finds out what a disk file is, and refuses those that are broken, encrypted or reach into other files.

What qemu-img reads past the end of a truncated file is zeros, without an error: so ends are checked here.
"""

from __future__ import annotations

import tempfile
from pathlib import Path
from typing import Any, NamedTuple

import msgspec

from lucos.common.errors import InputError
from lucos.images.formats.qemu import FORMATS, Node, QemuFailed, lines, named, run

FLAT = ("FLAT", "VMFS")
"""Extents of a vmdk that are plain files, as VMware Workstation and ESXi call them."""
CHECKED = ("qcow2", "vmdk")
"""Formats whose `qemu-img check` finds what the map does not tell: compressed data that is not there."""


_OPTIONS: dict[str, Node] = {"vpc": {"force_size_calc": "current_size"}}
"""Options by driver. A VHD has its own size, not the size that its geometry gives."""
_REASONS = (
    ("another process using", "in use by another process", "stop the VM that has it"),
    (
        "qemu-img check -r all",
        "it was not closed, and has a log that is to be written back",
        "qemu-img check -r all {} does that",
    ),
    (
        "Operation not supported",
        "a kind that qemu-img does not read, such as what changed since a checkpoint of Hyper-V",
        "merge it with its parent, with the program that made it",
    ),
    (
        "non-NULL",
        "differencing disks are not supported: it needs its parent file",
        "clone it to one whole file with the program that made it",
    ),
)


class NeedsConverting(InputError):
    """luc reads this disk only after `qemu-img convert`."""


class Probed(NamedTuple):
    """A probed disk. `node` is its QEMU block node, and `windows` are the offsets of its parts with data.

    `snapshots` names the file's internal snapshots, which are not imported.
    """

    format: str
    size_bytes: int
    node: Node
    windows: list[int]
    snapshots: tuple[str, ...] = ()


def probe(path: Path, format: str, kept_in: Node, file_bytes: int, window_bytes: int) -> Probed:
    """Validate the disk in the block node `kept_in`: `file_bytes` bytes of `path`. `format` may be "".

    Raises `InputError` naming the file.
    """
    try:
        found = _info({"driver": format, "file": kept_in} if format else {"file": kept_in})
        _judge(path, found, kept_in)
        node: Node = {"driver": found["format"], "file": kept_in, **_OPTIONS.get(found["format"], {})}
        if found["format"] in CHECKED:
            # 0: no error; 3: leaked clusters.
            checked = msgspec.json.decode(run("check", "--output=json", named(node), fine=(0, 2, 3)))
            end = checked.get("image-end-offset", 0)
            # After a crash, lazy reference counts are not as its tables say. Reading needs none.
            wrong = checked.get("corruptions") and not found.get("dirty-flag")
            if wrong or end - found.get("cluster-size", 0) >= file_bytes:
                raise broken(path, "its tables lead past its end")
        windows = _windows_with_data(path, found, node, kept_in, file_bytes, window_bytes)
    except QemuFailed as error:
        raise _unreadable(path, error.message) from None
    snapshots = tuple(str(each["name"]) for each in found.get("snapshots", ()))
    return Probed(found["format"], found["virtual-size"], node, windows, snapshots)


def check_unused(path: Path, kept_in: Node) -> None:
    """Raise `InputError` when a VM writes to a raw disk. qemu-img sees that only when it reads data."""
    sector: Node = {"driver": "raw", "offset": 0, "size": 512, "file": kept_in}
    with tempfile.TemporaryFile(prefix="luc-import-") as file:
        file.truncate(512)
        fd = file.fileno()
        try:
            run("convert", "-n", "-O", "raw", named(sector), f"/dev/fd/{fd}", pass_fds=(fd,))
        except QemuFailed as error:
            raise _unreadable(path, error.message) from None


def _unreadable(path: Path, output: str) -> InputError:
    """Translate an error message of qemu-img into an `InputError`."""
    for words, why, hint in _REASONS:
        if words in output:
            return InputError(why, file=str(path), hint=hint.format(path))
    return broken(path, output)


def broken(path: Path, why: str) -> InputError:
    return InputError(
        f"damaged or truncated: {why}", file=str(path), hint="compare its size or checksum with its source's"
    )


def _info(node: Node) -> dict[str, Any]:
    found = msgspec.json.decode(run("info", "--output=json", named(node)), type=dict[str, Any])
    found.setdefault("format-specific", {}).setdefault("data", {})
    return found


def _judge(path: Path, found: dict[str, Any], kept_in: Node) -> None:
    """Refuse formats that are not ours, encryption, and data in files that are not clearly the disk's own."""
    format, special = found["format"], found["format-specific"]["data"]
    if found.get("encrypted") or format == "luks":
        raise NeedsConverting(
            "encrypted", file=str(path), hint="qemu-img convert with its secret decrypts it"
        )
    if format not in (*FORMATS, *_OPTIONS):
        raise NeedsConverting(
            f"its format is {format}, which luc does not read",
            file=str(path),
            hint="qemu-img convert -O qcow2 makes a file that it reads",
        )
    outside = [found.get("backing-filename"), special.get("data-file")]
    for extent in _outside(found):
        part = Path(extent["filename"])
        # VMware keeps disk.vmdk's data in disk-flat.vmdk, or disk-s001.vmdk and so on, beside it.
        own = kept_in["driver"] == "file" and part.parent == path.parent.absolute()
        if not own or not part.name.startswith(f"{path.stem}-") or part.is_symlink():
            outside.append(extent["filename"])
        elif extent["format"] in FLAT and part.stat().st_size < extent["virtual-size"]:
            raise broken(part, f"{part.stat().st_size} of {extent['virtual-size']} bytes")
    for name in filter(None, outside):
        raise NeedsConverting(
            f"it needs the file {name}, which is not read: it could be any file of this host",
            file=str(path),
            hint="if you trust it, qemu-img convert -O qcow2 makes one whole file of both",
        )


def _outside(found: dict[str, Any]) -> list[dict[str, Any]]:
    """The parts of a vmdk that are files of their own."""
    return [extent for extent in found["format-specific"]["data"].get("extents", ()) if extent["format"]]


def _windows_with_data(
    path: Path, found: dict[str, Any], node: Node, kept_in: Node, file_bytes: int, window_bytes: int
) -> list[int]:
    windows: set[int] = set()
    # For a raw disk inside a file, offsets count from the start of that file.
    begin = kept_in.get("offset", 0) if found["format"] == "raw" else 0
    assert isinstance(begin, int)
    for line in lines("map", "--output=json", named(node)):
        part = msgspec.json.decode(line.strip(b"[],\n"))
        if not part["data"]:
            continue
        start, size_bytes = part["start"], part["length"]
        # Where a format does not tell places in its file, its driver has compared them with the file's end.
        if "offset" in part and not _outside(found) and part["offset"] - begin + size_bytes > file_bytes:
            raise broken(path, f"data at {part['offset'] - begin + size_bytes} of {file_bytes} bytes")
        windows.update(range(start - start % window_bytes, start + size_bytes, window_bytes))
    return sorted(windows)

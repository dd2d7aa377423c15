"""Reads downloaded traces from folders, archives and compressed files, without extracting to disk."""

from __future__ import annotations

import bz2
import gzip
import lzma
import re
import tarfile
import zlib
from collections.abc import Callable, Generator, Iterator, Sequence
from contextlib import closing, contextmanager
from io import BufferedReader
from itertools import chain
from math import inf
from pathlib import Path
from typing import IO, Any, cast
from zipfile import BadZipFile, ZipFile

import msgspec

from lucos.common.errors import InputError
from lucos.common.rows import FixedRows, Layout
from lucos.common.texts import streamed_lines
from lucos.simulator.workload.recorded_loads import is_clutter

DOWNLOADS = "the manual has a page on traces, which says what to download"
_LFS = b"version https://git-lfs"
_ARCHIVES = (".tar", ".tar.gz", ".tgz", ".tar.bz2", ".tar.xz", ".zip")
_ZIP = b"PK\x03\x04"
_PACKED: dict[bytes, Callable[[IO[bytes]], Any]] = {
    b"\x1f\x8b": gzip.open,
    b"BZh": bz2.open,
    b"\xfd7zXZ": lzma.open,
}
_DAMAGE = (OSError, EOFError, BadZipFile, tarfile.TarError, zlib.error, lzma.LZMAError)


class Files:
    """The files of one table: those of `paths`, and those in folders and archives that match `pattern`."""

    def __init__(self, paths: Sequence[Path], pattern: str) -> None:
        self._paths, self._pattern = paths, pattern
        # Files of one name in two places are different files.
        self._several = len(paths) > 1

    def __iter__(self) -> Iterator[tuple[str, Iterator[str]]]:
        """Yield the name and lines of each file, with numbered files in numeric order.

        Raises `InputError` if there is no file, or a file is damaged or truncated.
        """
        found = False
        for path in self._paths:
            for file, name, data in self._within(path):
                found = True
                yield name, streamed_lines(cast(IO[bytes], _Checked(file, data)), str(file))
        if not found:
            where = ", ".join(map(str, self._paths))
            hint = f"name a file itself if it is called otherwise; {DOWNLOADS}"
            raise InputError(f"{where} has no file {_plain(self._pattern)}", hint=hint)

    def _matches(self, name: str) -> bool:
        return bool(re.search(self._pattern, name, re.IGNORECASE)) and not is_clutter(name)

    def _within(self, path: Path) -> Iterator[tuple[Path, str, IO[bytes]]]:
        if _is_single(path):
            with _reading(path), path.open("rb") as data:
                yield path, path.as_posix() if self._several else path.name, _unpacked(data)
            return
        prefix = f"{path.as_posix()}/" if self._several else ""
        for file in sorted(path.rglob("*"), key=natural_order) if path.is_dir() else [path]:
            inside = file.relative_to(path).as_posix()
            if file == path or (file.is_file() and not is_clutter(inside)):
                with _reading(file):
                    for name, member in self._members(file, inside, named=file == path):
                        yield file, prefix + name, _unpacked(member)

    def _members(self, file: Path, inside: str, *, named: bool) -> Iterator[tuple[str, IO[bytes]]]:
        if not named and not file.name.lower().endswith(_ARCHIVES):
            if self._matches(inside):
                _start_of(file)
                with file.open("rb") as plain:
                    yield inside, plain
        elif _start_of(file).startswith(_ZIP) or file.suffix.lower() == ".zip":
            with ZipFile(file) as archive:
                for name in sorted(archive.namelist(), key=lambda name: natural_order(Path(name))):
                    if not name.endswith("/") and self._matches(name):
                        with archive.open(name) as packed:
                            yield name, packed
        else:
            with tarfile.open(file) as tar:
                for member in tar:
                    if member.isfile() and self._matches(member.name) and (data := tar.extractfile(member)):
                        yield member.name, data


def vms_and_samples(paths: Sequence[Path], vms: str, samples: str) -> tuple[Files, Files]:
    """The two tables of a trace, by their patterns. Of files with other names, the VMs come first."""
    lists, loads = list[Path](), list[Path]()
    for path in paths:
        if not _is_single(path):
            lists.append(path)
            loads.append(path)
        elif re.search(samples, path.as_posix(), re.IGNORECASE):
            loads.append(path)
        else:
            (lists if not lists or re.search(vms, path.as_posix(), re.IGNORECASE) else loads).append(path)
    if not lists or not loads:
        words = f"the trace has two tables, {_plain(vms)} and {_plain(samples)}, and only one is named"
        raise InputError(words, hint="name their folder, or the file of VMs and then the files of samples")
    return Files(lists, vms), Files(loads, samples)


@contextmanager
def rows_in(files: Files, layout: Layout) -> Iterator[Iterator[list[str]]]:
    """The rows of these files. If the block cannot convert one, raises `InputError` with its line."""
    table = FixedRows((), layout, "")

    def tables() -> Generator[FixedRows, None, None]:
        nonlocal table
        for name, lines in files:
            table = FixedRows(lines, layout, name)
            yield table

    try:
        with closing(tables()) as found:
            yield chain.from_iterable(found)
    except ValueError as error:
        raise table.rows.wrong(f"not a row of {layout.name}: {str(error)[:100]}", DOWNLOADS) from None


def size_in(cell: str) -> float:
    """A VM's size; 0 if the trace does not have it. Raises `ValueError`."""
    size = float(cell.strip() or 0)
    if abs(size) == inf:
        raise ValueError(f"{cell} is no size")
    return size if size > 0 else 0.0


@contextmanager
def lines_in(files: Files, wrong: str) -> Iterator[Iterator[str]]:
    """As `rows_in`, for lines of JSON."""
    file, line = "", 0

    def texts() -> Generator[str, None, None]:
        nonlocal file, line
        for name, lines in files:
            for number, text in enumerate(lines, 1):
                file, line = name, number
                if not text.isspace():
                    yield text

    try:
        with closing(texts()) as found:
            yield found
    except (ValueError, msgspec.MsgspecError):
        raise InputError(wrong, file=file, line=line, hint=DOWNLOADS) from None


class _Checked:
    """Data whose read errors name their file."""

    def __init__(self, file: Path, data: IO[bytes]) -> None:
        self._file, self._data = file, data

    def read(self, size_bytes: int) -> bytes:
        with _reading(self._file):
            return self._data.read(size_bytes)


@contextmanager
def _reading(file: Path) -> Iterator[None]:
    try:
        yield
    except _DAMAGE as error:
        hint = "it may be damaged or cut off: download it again"
        raise InputError(f"cannot read: {error}", file=str(file), hint=hint) from None


def _start_of(file: Path) -> bytes:
    with file.open("rb") as data:
        start = data.read(len(_LFS))
    if start == _LFS:
        hint = "git lfs pull fetches it"
        raise InputError("Git LFS has left a pointer in place of the file", file=str(file), hint=hint)
    return start


def _is_single(path: Path) -> bool:
    """Whether the path is neither a folder nor an archive. The content decides, not the name."""
    if path.is_dir():
        return False
    if not path.is_file():
        raise InputError("is neither a file nor a folder", file=str(path), hint="save the trace in a file")
    with _reading(path):
        return not (_start_of(path).startswith(_ZIP) or tarfile.is_tarfile(path))


def _unpacked(data: IO[bytes]) -> IO[bytes]:
    # Seeking back would unpack a compressed tar again from its start.
    start = cast(BufferedReader, data).peek(8)
    unpack = next((unpack for magic, unpack in _PACKED.items() if start.startswith(magic)), None)
    return cast(IO[bytes], unpack(data)) if unpack else data


def natural_order(path: Path) -> list[tuple[int, str]]:
    """A sort key that puts 2.csv before 10.csv."""
    return [(int(part), "") if part.isdigit() else (-1, part) for part in re.split(r"(\d+)", path.as_posix())]


def _plain(pattern: str) -> str:
    """Show a regular expression as a glob pattern, for error messages."""
    for technical, plain in (
        (r"(\.gz)?", ""),
        ("$", ""),
        ("[^/]*", "*"),
        ("[^/]+", "*"),
        (r"\d+", "NUMBER"),
        ("\\", ""),
    ):
        pattern = pattern.replace(technical, plain)
    return pattern

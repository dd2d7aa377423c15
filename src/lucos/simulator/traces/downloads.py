"""Reads downloaded traces from folders, archives and compressed files, without extracting to disk."""

from __future__ import annotations

import csv
import gzip
import io
import re
import tarfile
import zlib
from collections.abc import Callable, Generator, Iterable, Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import IO, Any, TextIO, cast
from zipfile import BadZipFile, ZipFile

import msgspec

from lucos.common.errors import InputError
from lucos.simulator.workload.recorded_loads import is_clutter

DOWNLOADS = "the manual has a page on traces, which says what to download"
_LFS = b"version https://git-lfs"
_TARS = (".tar", ".tar.gz", ".tgz", ".tar.bz2", ".tar.xz")


def files_in(path: Path, pattern: str) -> Iterator[tuple[str, Iterator[str]]]:
    """Yield the name and lines of each file whose path matches, with numbered files in numeric order.

    Raises `InputError` if no file matches, or a file is damaged or truncated.
    """
    search, found = re.compile(pattern, re.IGNORECASE).search, False

    def matches(name: str) -> bool:
        return bool(search(name)) and not is_clutter(name)

    for file in sorted(path.rglob("*"), key=natural_order) if path.is_dir() else [path]:
        inside = file.relative_to(path).as_posix() if path.is_dir() else file.name
        if file.is_file() and not (path.is_dir() and is_clutter(inside)):
            with _reading(file):
                for name, data in _members(file, inside, matches):
                    found = True
                    with io.TextIOWrapper(data, "utf-8-sig", newline="") as text:
                        yield name, _lines(file, text)
    if not found:
        raise InputError(f"{path} has no file {_plain(pattern)}", hint=DOWNLOADS)


@contextmanager
def rows_in(
    path: Path, pattern: str, wrong: str, split: Callable[[Iterator[str]], Iterable[Any]] = csv.reader
) -> Iterator[Iterator[Any]]:
    """The rows of these files. If the block cannot convert one, raises `InputError(wrong)` with its line."""
    file, line = "", 0

    def rows() -> Generator[Any, None, None]:
        nonlocal file, line
        for name, lines in files_in(path, pattern):
            file, line = name, 1
            for row in split(lines):
                if row and not (isinstance(row, str) and row.isspace()):
                    yield row
                line += 1

    try:
        with closing(rows()) as found:
            yield found
    except (ValueError, IndexError, csv.Error, msgspec.MsgspecError):
        raise InputError(wrong, file=file, line=line, hint=DOWNLOADS) from None


def _lines(file: Path, text: TextIO) -> Iterator[str]:
    with _reading(file):
        yield from text


@contextmanager
def _reading(file: Path) -> Iterator[None]:
    try:
        yield
    except (OSError, EOFError, BadZipFile, tarfile.TarError, zlib.error, UnicodeDecodeError) as error:
        hint = "it may be damaged or cut off: download it again"
        raise InputError(f"cannot read: {error}", file=str(file), hint=hint) from None


def _members(file: Path, inside: str, matches: Callable[[str], object]) -> Iterator[tuple[str, IO[bytes]]]:
    low = file.name.lower()
    if low.endswith((*_TARS, ".zip")) or matches(inside):
        with file.open("rb") as start:
            if start.read(len(_LFS)) == _LFS:
                hint = "git lfs pull fetches it"
                raise InputError("Git LFS has left a pointer in place of the file", file=str(file), hint=hint)
    if low.endswith(_TARS):
        with tarfile.open(file) as tar:
            for member in tar:
                data = tar.extractfile(member) if member.isfile() and matches(member.name) else None
                if data is not None:
                    yield member.name, _unpacked(member.name, data)
    elif low.endswith(".zip"):
        with ZipFile(file) as archive:
            for name in sorted(archive.namelist(), key=lambda name: natural_order(Path(name))):
                if not name.endswith("/") and matches(name):
                    with archive.open(name) as data:
                        yield name, _unpacked(name, data)
    elif matches(inside):
        with file.open("rb") as data:
            yield inside, _unpacked(inside, data)


def _unpacked(name: str, data: IO[bytes]) -> IO[bytes]:
    return cast(IO[bytes], gzip.GzipFile(fileobj=data)) if name.lower().endswith(".gz") else data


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
        (r"\d+", "*"),
        ("\\", ""),
    ):
        pattern = pattern.replace(technical, plain)
    return pattern

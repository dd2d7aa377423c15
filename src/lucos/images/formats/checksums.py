"""Lists of checksums as distributions publish them: SHA256SUMS, CHECKSUM, disk.img.sha512."""

from __future__ import annotations

import hashlib
import posixpath
import re
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from lucos.common.errors import InputError
from lucos.common.plain import listed
from lucos.images.formats.qemu import Progress

ALGORITHMS = {128: "sha512", 96: "sha384", 64: "sha256", 40: "sha1", 32: "md5"}
"""By the number of hex digits, the strongest first."""
_TAG = r"(?P<tag>(?:sha|md|blake|whirlpool|rmd|sm)[\w/-]{0,12})"
_HASH = r"(?P<hash>[0-9a-f]{32,128})"
_LINES = [
    re.compile(pattern, re.IGNORECASE)
    for pattern in (
        rf"{_TAG}\s*\((?P<name>.+)\)\s*=\s*{_HASH}",  # BSD, OpenSSL, OVF manifests
        rf"(?:{_TAG}[\s:=]+)?{_HASH}(?:\s+\*?(?P<name>.+))?",  # sha256sum, sha256:HASH, Get-FileHash
        rf"(?P<name>[^\s#:]+):?\s+{_HASH}",
    )
]
_HEADING = re.compile(rf"# {_TAG} HASH", re.IGNORECASE)  # Gentoo's DIGESTS
_LINE_MAX = 4096
_BLOCK_BYTES = 4 * 1024 * 1024


class Entry(NamedTuple):
    """`name` is "" if the line names no file."""

    name: str
    checksum: str


def read_list(text: str) -> Iterator[Entry]:
    """Skips other lines, such as those of a PGP signature, and other algorithms with the same length."""
    heading = ""
    for line in (it.strip() for it in text.splitlines() if len(it) <= _LINE_MAX):
        if found := _HEADING.fullmatch(line):
            heading = found["tag"]
        elif found := next(filter(None, (form.fullmatch(line) for form in _LINES)), None):
            tag = re.sub(r"(?<=sha)2?-|sum$", "", (found.groupdict().get("tag") or heading).lower())
            if (algorithm := ALGORITHMS.get(len(found["hash"]))) and tag in ("", algorithm):
                name = posixpath.normpath((found["name"] or "-").replace("\\", "/"))
                yield Entry("" if name in ("-", "stdin") else name, found["hash"].lower())


def typed_checksum(text: str) -> str:
    """The checksum that a user has pasted; "" if `text` names a list. Raises `InputError` for a cut one."""
    if not (found := re.fullmatch(rf"(?:{_TAG}[\s:=]+)?(?P<hash>[0-9a-f]{{20,}})", text.strip().lower())):
        return ""
    if entry := next(read_list(text), None):
        return entry.checksum
    known = ", ".join(f"{name.upper()} has {digits}" for digits, name in ALGORITHMS.items())
    raise InputError(f"{text[:150]} is no known checksum: it has {len(found['hash'])} digits", hint=known)


def find_checksum(text: str, source: str, list_path: str) -> str:
    """The strongest checksum that the list at `list_path` has for the file at `source`."""
    entries, name = [*read_list(text)], posixpath.basename(source)
    names = sorted({entry.name for entry in entries})
    # The list of a link such as "latest" names the build that the link leads to.
    is_own = len(names) == 1 and posixpath.basename(list_path).startswith(posixpath.splitext(name)[0])
    matching = [it for it in entries if is_own or posixpath.basename(it.name) in ("", name)]
    if not matching:
        has = f"only of {listed(names, 3)}" if names else "nor any other by SHA-2, SHA-1 or MD5"
        raise InputError(f"it has no checksum of {name}, {has}")

    def rank(entry: Entry) -> tuple[int, ...]:
        """A list may have files of one name in several folders."""
        is_exact = posixpath.normpath(posixpath.join(posixpath.dirname(list_path), entry.name)) == source
        is_suffix = f"/{source}".endswith(f"/{entry.name}")
        return is_exact, len(entry.name) if is_suffix else 0, bool(entry.name), len(entry.checksum)

    best = max(map(rank, matching))
    checksums = {entry.checksum for entry in matching if rank(entry) == best}
    if len(checksums) > 1:
        raise InputError(f"it has {len(checksums)} checksums that may be that of {name}")
    return checksums.pop()


def compare(path: Path, checksum: str, progress: Progress) -> None:
    """Raise `InputError` unless a file has this checksum."""
    digest = hashlib.new(ALGORITHMS[len(checksum)])
    try:
        with path.open("rb") as file:
            total = path.stat().st_size
            while block := file.read(_BLOCK_BYTES):
                digest.update(block)
                progress("checking", file.tell(), total)
    except OSError as error:
        raise InputError(f"cannot read: {error.strerror}", file=str(path)) from None
    if digest.hexdigest() != checksum:
        raise InputError(
            f"damaged or another release: its {digest.name.upper()} is {digest.hexdigest()}, not {checksum}",
            file=str(path),
        )

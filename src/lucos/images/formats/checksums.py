"""Lists of checksums as distributions publish them: SHA256SUMS, CHECKSUM, disk.img.sha512."""

from __future__ import annotations

import hashlib
import posixpath
import re
from pathlib import Path

from lucos.common.errors import InputError
from lucos.images.formats.qemu import Progress

_ALGORITHMS = {128: "sha512", 96: "sha384", 64: "sha256"}
"""Hash algorithms by the number of hex digits, the strongest first."""
_HEX = "[0-9a-fA-F]"
# `HASH  NAME` or `HASH *NAME`, as sha256sum writes it, or `SHA256 (NAME) = HASH`.
_LINE = re.compile(
    rf"^(?:({_HEX}{{64,128}})[ \t]+\*?(\S.*?)|SHA\d+ \((.+)\) = ({_HEX}+))[ \t\r]*$", re.MULTILINE
)
_BLOCK_BYTES = 4 * 1024 * 1024


def is_checksum(text: str) -> bool:
    return len(text) in _ALGORITHMS and bool(re.fullmatch(f"{_HEX}+", text))


def find_checksum(text: str, source: str) -> str:
    """The strongest checksum that a list has for the file that came from `source`, a path or an address.

    "" if it has none.
    """
    alone = text.strip().lower()
    found = {len(alone): alone} if is_checksum(alone) else {}
    for before, name, other_name, after in _LINE.findall(text):
        listed = posixpath.normpath(name or other_name)
        # A list may have files of one name in several folders.
        if f"/{source}".endswith(f"/{listed}"):
            checksum = before or after
            found[len(checksum)] = checksum.lower()
    return next((found[digits] for digits in _ALGORITHMS if digits in found), "")


def compare(path: Path, checksum: str, progress: Progress) -> None:
    """Raise `InputError` unless a file has this checksum."""
    digest = hashlib.new(_ALGORITHMS[len(checksum)])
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

"""Text files as people save them: the one reader of VE files, rules, scenarios, settings and traces.

A byte-order mark, as Windows' programs write it, says how a file is encoded; without one it is UTF-8. Tables
may also be in Windows-1252, as Excel saves them. Lines end in any of the usual ways.
"""

from __future__ import annotations

import codecs
import difflib
import io
import re
import tomllib
from collections.abc import Iterable, Iterator
from itertools import chain
from pathlib import Path
from typing import IO, Any
from unicodedata import normalize

from lucos.common.errors import InputError

TEXT_BYTES_MAX = 2 * 1024 * 1024
"""The maximum size of a hand-written text file."""
TOML_DEPTH_MAX = 32
"""The maximum nesting depth of lists and tables, and the maximum number of parts in a dotted key."""
LINE_BYTES_MAX = 1024 * 1024
"""The maximum length of a line in a file that is streamed."""

_MARKS = (
    (codecs.BOM_UTF8, "utf-8"),
    # Before UTF-16, whose mark begins this one.
    (codecs.BOM_UTF32_LE, "utf-32-le"),
    (codecs.BOM_UTF32_BE, "utf-32-be"),
    (codecs.BOM_UTF16_LE, "utf-16-le"),
    (codecs.BOM_UTF16_BE, "utf-16-be"),
)
# What text in Windows-1252 does not have.
_NOT_WESTERN = re.compile(
    rb"""[\x00-\x08\x0e-\x1f\x7f\x81\x8d\x8f\x90\x9d]           # control codes and unassigned bytes
    | [\xc2-\xdf][\x80-\xbf] | [\xe0-\xf4][\x80-\xbf]{2}        # a character of UTF-8
    | [\xc2\xc3](?![A-Z]) | \xe2\x80 | [\xe0-\xf4][\x80-\xbf]\Z # the start of one
    | [\x80-\xff]{4}                                            # a word in another alphabet
    """,
    re.VERBOSE,
)
# The maximum number of known words that are compared with a misspelt one.
_CANDIDATES_MAX = 2000
_TOKEN = re.compile(
    r"""'{3}.*?'{3} | "{3}(?:[^"\\]++|\\.|"(?!""))*+"{3} | (?P<open>'{3}|"{3})
    | '[^'\n]*+' | "(?:[^"\\\n]|\\.)*+" | \#[^\n]*+ | [\[\]{}.=,\n]""",
    re.DOTALL | re.VERBOSE,
)


def read_text(
    path: Path, most_bytes: int = TEXT_BYTES_MAX, *, table: bool = False, keep_crlf: bool = False
) -> str:
    """The text in a file, its lines ending in \\n; raises `InputError` with what makes it unreadable."""
    return decoded(read_bytes(path, most_bytes), str(path), table=table, keep_crlf=keep_crlf)


def read_bytes(path: Path, most_bytes: int) -> bytes:
    """Read a file. Raises `InputError` if it is unreadable or larger than `most_bytes`."""
    try:
        with path.open("rb") as file:
            data = file.read(most_bytes + 1)
    except OSError as error:
        raise InputError(f"cannot read: {error.strerror}", file=str(path)) from None
    if len(data) > most_bytes:
        raise InputError(f"too large: it may have {size_of(most_bytes)}", file=str(path))
    return data


def size_of(size_bytes: int) -> str:
    mib = size_bytes / 2**20
    return f"{mib:g} MiB" if mib >= 1 else f"{size_bytes / 1024:g} KiB"


def decoded(data: bytes, file: str, *, table: bool = False, keep_crlf: bool = False) -> str:
    """Bytes as text, its lines ending in \\n; raises `InputError` as `read_text`.

    A `table` may be in Windows-1252.
    """
    mark, encoding = _mark_of(data)
    if not mark:
        _check_text(data if table else data[:4096], file)
    try:
        text = data[len(mark) :].decode(encoding)
    except UnicodeDecodeError as error:
        if mark or not table or _NOT_WESTERN.search(data):
            raise _undecodable(data[len(mark) :], error, encoding, file, table=table) from None
        text = data.decode("cp1252")
    return cleaned(text, keep_crlf=keep_crlf)


def streamed_lines(data: IO[bytes], file: str) -> Iterator[str]:
    """The lines of a table of any size, decoded as by `decoded`, with accents composed."""
    return chain.from_iterable(map(io.StringIO, _decoded_blocks(data, file)))


def _decoded_blocks(data: IO[bytes], file: str) -> Iterator[str]:
    start = data.read(4)
    mark, encoding = _mark_of(start)
    chunks: Iterator[bytes] = chain([start[len(mark) :]], iter(lambda: data.read(2**16), b""))
    if encoding != "utf-8":
        chunks = map(str.encode, codecs.iterdecode(chunks, encoding))
    # Without a mark, the first block that is not ASCII decides.
    known, above = "utf-8" if mark else "", 0
    try:
        for block in _whole_lines(chunks, file):
            _check_text(block, file)
            try:
                text = block.decode()
                found = "" if block.isascii() else "utf-8"
            except UnicodeDecodeError as error:
                if known == "utf-8" or _NOT_WESTERN.search(block):
                    raise _undecodable(block, error, "utf-8", file, table=True, above=above) from None
                text, found = block.decode("cp1252"), "cp1252"
            known = known or found
            if found not in ("", known):
                words = f"cannot read: it begins in Windows-1252, and has UTF-8 after line {above}"
                raise InputError(words, file=file, hint="save it as UTF-8")
            text = cleaned(text)
            above += text.count("\n")
            yield normalize("NFC", text)
    except UnicodeDecodeError as error:
        raise _undecodable(b"", error, encoding, file) from None


def _whole_lines(chunks: Iterator[bytes], file: str) -> Iterator[bytes]:
    rest = b""
    for chunk in chunks:
        rest += chunk
        # A last \r may be half of \r\n.
        if end := max(rest.rfind(b"\n"), rest.rfind(b"\r", 0, -1)) + 1:
            yield rest[:end]
            rest = rest[end:]
        if len(rest) > LINE_BYTES_MAX:
            raise InputError(f"too large: a line may have {size_of(LINE_BYTES_MAX)}", file=file)
    yield rest


def _mark_of(data: bytes) -> tuple[bytes, str]:
    return next(((mark, name) for mark, name in _MARKS if data.startswith(mark)), (b"", "utf-8"))


def _check_text(data: bytes, file: str) -> None:
    if b"\0" in data:
        why = (
            "cannot read: not UTF-8 text: it has bytes of 0, as UTF-16 without a byte-order mark and programs"
        )
        raise InputError(why, file=file, hint="save it as UTF-8")


def cleaned(text: str, *, keep_crlf: bool = False) -> str:
    """Without a byte-order mark, and with lines that end in \\n."""
    text = text.removeprefix("\ufeff")
    if keep_crlf:
        return re.sub(r"\r(?!\n)", "\n", text)
    return text.replace("\r\n", "\n").replace("\r", "\n") if "\r" in text else text


def _undecodable(
    data: bytes, error: UnicodeDecodeError, encoding: str, file: str, *, table: bool = False, above: int = 0
) -> InputError:
    if encoding != "utf-8":
        words = f"cannot read: its byte-order mark says {encoding[:6].upper()}, and it is damaged or cut off"
        return InputError(words, file=file)
    line = len(re.findall(rb"\r\n|\r|\n", data[: error.start])) + above + 1
    words = f"cannot read: not UTF-8 text: line {line} has the byte 0x{data[error.start]:02X}"
    hint = "it may be in a code page of Windows (ANSI): save it as UTF-8"
    if table:
        hint = "it is not Windows-1252 either: it may be damaged, or in another code page; save it as UTF-8"
    return InputError(words, file=file, hint=hint)


def parse_toml(text: str) -> dict[str, Any]:
    """The data of a TOML text; raises `ValueError` with the place as `tomllib` words it."""
    _check_depth(text)
    return tomllib.loads(text)


def _check_depth(text: str) -> None:
    """Reject deep nesting: `tomllib` needs much memory for long dotted keys, and overflows on deep lists."""
    depth = parts = 0
    for token in _TOKEN.finditer(text):
        first = token[0][0]
        if token["open"]:
            return  # tomllib reports the unterminated string
        if first in "[{":
            depth += 1
        elif first in "]}":
            depth -= 1
        parts = parts + 1 if first == "." else parts if first in "'\"" else 0
        if max(depth, parts) >= TOML_DEPTH_MAX:
            start = text.rfind("\n", 0, token.start())
            line, column = text.count("\n", 0, token.start()) + 1, token.start() - start
            what = "lists and tables in each other" if depth > parts else "parts in a key"
            words = f"More than {TOML_DEPTH_MAX} {what}"
            raise ValueError(f"{words} (at line {line}, column {column})")


def spelling(name: str) -> str:
    """Normalise a name by removing letter case, accents, punctuation and leading zeros."""
    plain = re.sub(r"(?<=\d)[\W_]+(?=\d)", " ", normalize("NFKD", name).casefold())
    return re.sub(r"(?<!\d)0+(?=\d)", "", re.sub(r"[^\w ]|_|(?<!\d) | (?!\d)", "", plain)) or name


def spelt_alike(names: Iterable[str], noun: str) -> Iterator[str]:
    """A warning for each name that differs from an earlier one only in `spelling`."""
    first: dict[str, str] = {}
    for name in filter(None, dict.fromkeys(names)):
        if (other := first.setdefault(spelling(name), name)) != name:
            words = f"{other!r} and {name!r} differ only in spelling, and are two {noun}s"
            yield f"{words}: spell one {noun} in one way"


def suggestion(word: str, known: Iterable[str]) -> str:
    """`; did you mean X?` when a known word is close, else nothing."""
    known = list(known)
    # The word may be the short name of a host.
    start = f"{word.lower()}."
    alike = [name for name in known if name.lower().startswith(start)]
    if len(alike) == 1:
        return f"; did you mean {alike[0]}?"
    near = [name for name in known if abs(len(name) - len(word)) <= 2]
    if len(near) > _CANDIDATES_MAX:
        near = [name for name in near if name[:1] == word[:1] or name[-1:] == word[-1:]][:_CANDIDATES_MAX]
    close = difflib.get_close_matches(word, near, n=1)
    return f"; did you mean {close[0]}?" if close else ""

"""Decodes JSON, optionally gzipped, into typed values. Every error is an `InputError` with a location."""

from __future__ import annotations

import codecs
import gzip
import json
import re
import zlib
from enum import Enum
from io import BytesIO
from types import UnionType
from typing import Any, Literal, TypeVar, Union, get_args, get_origin, get_type_hints

import msgspec

from lucos.common.errors import InputError
from lucos.common.texts import decoded as text_of
from lucos.common.texts import size_of

SIZE_MAX = 512 * 2**20
"""The maximum size of a document in bytes, after decompression."""

AMOUNT_MAX = 1e12
"""Larger amounts and durations are rejected as mistakes."""

_GZIP = b"\x1f\x8b"
_PLACE = re.compile(r"^(.*) - at (`key` in )?`(\$.*)`$", re.DOTALL)
_BYTE = re.compile(r"(.*) \(byte (\d+)\)$", re.DOTALL)
_STEP = re.compile(r"\.([^.\[]+)|\[(\d+|\.\.\.)\]")

T = TypeVar("T")


def fault(at: str, message: str, hint: str = "") -> InputError:
    """The error at a JSON path."""
    return InputError(f"{at}: {message}", hint=hint)


def unpacked(data: bytes) -> bytes:
    """The document as UTF-8 without its compression; refuses what is truncated, damaged or too large."""
    if data.startswith(_GZIP):
        try:
            with gzip.open(BytesIO(data)) as file:
                data = file.read(SIZE_MAX + 1)
        except EOFError:
            raise InputError("the gzip data is truncated", hint="copy or download the file again") from None
        except (gzip.BadGzipFile, zlib.error) as error:
            raise InputError(f"the gzip data is damaged: {error}") from None
    if len(data) > SIZE_MAX:
        raise InputError(f"too large: it may have {size_of(SIZE_MAX)}, unpacked")
    # In UTF-16, as Windows' PowerShell writes it, every other byte of JSON is 0.
    return text_of(data, "").encode() if b"\0" in data[:4] else data.removeprefix(codecs.BOM_UTF8)


def decoded(raw: bytes | msgspec.Raw, kind: type[T], at: str = "$") -> T:
    """Decode `raw` as type `kind`. `at` is its JSON path, for errors."""
    try:
        return msgspec.json.decode(raw, type=kind)
    except msgspec.ValidationError as error:
        raise fault(*_located(str(error), bytes(raw), kind, at)) from None
    except msgspec.DecodeError as error:
        raise InputError(_with_line(str(error), bytes(raw), at)) from None
    except UnicodeDecodeError as error:
        raise fault(at, f"not UTF-8 text (byte {error.start})") from None
    except RecursionError:
        raise fault(at, "nested too deeply") from None


def refuse_repeated_keys(raw: bytes | msgspec.Raw, at: str = "$") -> None:
    """Reject objects with duplicate keys, of which decoding would silently drop one.

    A dropped key lowers the number of colons after re-encoding. Keys are checked one by one only if that
    number differs, which escaped strings can also cause.
    """
    raw = bytes(raw)
    try:
        if raw.count(b":") != msgspec.json.encode(msgspec.json.decode(raw)).count(b":"):
            json.loads(raw, object_pairs_hook=lambda pairs: _once(pairs, at))
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError):
        decoded(raw, object, at)  # raises the precise error
        raise fault(at, "nested too deeply") from None


def _once(pairs: list[tuple[str, Any]], at: str) -> None:
    seen: set[str] = set()
    for key, _ in pairs:
        if key in seen:
            raise fault(at, f"the key {key!r} appears twice in one object")
        seen.add(key)


def _with_line(message: str, raw: bytes, at: str) -> str:
    """A syntax error with its line and column, when it is in the whole document."""
    if not raw.strip():
        return "the document is empty"
    found = _BYTE.match(message)
    if found is None:
        cut = "it ends before it is complete" if "truncated" in message else message
        return f"{at}: {cut}"
    before = raw[: int(found[2])]
    line, column = before.count(b"\n") + 1, len(before) - before.rfind(b"\n")
    place = f"line {line}, column {column}" if at == "$" else at
    return f"{place}: {found[1]}"


def _located(message: str, raw: bytes, kind: Any, at: str) -> tuple[str, str, str]:
    """The path and text of a fault, and a hint."""
    found = _PLACE.match(message)
    if found is None:
        return at, message, ""
    text, key, path = found.groups()
    hint = ""
    try:
        exact, inner = _exact(path, msgspec.json.decode(raw), kind)
        at += exact
        if "unknown field" in text:
            hint = f"there are {', '.join(_hints(inner))}"
        elif text.startswith("Invalid") and "value" in text:
            value = msgspec.json.decode(raw)
            values = _values(inner) or _tags(_exact(path.rpartition(".")[0], value, kind)[1])
            hint = f"there are {', '.join(values)}" if values else ""
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError, LookupError, TypeError):
        # The text after the first error may be invalid JSON, or repeat a key.
        at += path[1:]
    return at, f"key: {text}" if key else text, hint


def _values(kind: Any) -> list[str]:
    """The allowed values of an enum or a literal type, also inside a union."""
    if isinstance(kind, type) and issubclass(kind, Enum):
        return [str(member.value) for member in kind]
    if get_origin(kind) is Literal:
        return [str(value) for value in get_args(kind)]
    return [value for part in get_args(kind) for value in _values(part)]


def _tags(kind: Any) -> list[str]:
    """The tags that tell the structs of a union apart."""
    structs = (one for one in get_args(kind) if isinstance(one, type) and issubclass(one, msgspec.Struct))
    return [str(one.__struct_config__.tag) for one in structs]


def _exact(path: str, value: Any, kind: Any) -> tuple[str, Any]:
    """The path from `value` on, with the keys that msgspec leaves out, and the type of what is there.

    `.vms[...]` becomes `.vms.17`.
    """
    told = ""
    for name, index in _STEP.findall(path):
        if name:
            value, kind = value[name], _hints(kind).get(name, Any)
            told += f".{name}"
        elif isinstance(value, dict):
            kind = _item(kind)
            key = _first_wrong(value, kind)
            value, told = value[key], f"{told}.{key}"
        else:
            value, kind, told = value[int(index)], _item(kind), f"{told}[{index}]"
    return told, kind


def _first_wrong(value: dict[str, Any], kind: Any) -> str:
    """The key of the first value that is not of type `kind`."""
    for key, one in value.items():
        try:
            msgspec.convert(one, kind)
        except msgspec.ValidationError:
            return key
    raise KeyError("all are right")


def _hints(kind: Any) -> dict[str, Any]:
    """Types of a struct's fields by their names in JSON."""
    for one in get_args(kind) or (kind,):
        if isinstance(one, type) and issubclass(one, msgspec.Struct):
            hints = get_type_hints(one, include_extras=True)
            return {f.encode_name: hints[f.name] for f in msgspec.structs.fields(one)}
    return {}


def _item(kind: Any) -> Any:
    """The type of the items of a list, or of the values of a mapping."""
    arguments = [a for a in get_args(kind) if a is not Ellipsis and a is not type(None)]
    if get_origin(kind) in (Union, UnionType) and arguments:
        return _item(arguments[0])
    return arguments[-1] if arguments else Any

"""Says which values a field allows, from its type. Users never see msgspec's patterns and paths."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from contextlib import suppress
from functools import lru_cache
from typing import Any, TypeVar

import msgspec
from msgspec import inspect

from lucos.common.errors import InputError

T = TypeVar("T")
_SHOWN_CHARS_MAX = 80


def converted(data: object, kind: type[T], *, strict: bool = True) -> T:
    """Like `msgspec.convert`, but raises `InputError`."""
    try:
        return msgspec.convert(data, kind, strict=strict)
    except msgspec.ValidationError as error:
        raise InputError(explained(error, kind, data)) from None


def is_unknown_field(error: Exception) -> bool:
    """Whether the outermost object has an unknown field. The errors of msgspec have no codes."""
    return bool(re.fullmatch(r"Object contains unknown field `[^`]*`", str(error)))


def explained(error: Exception, kind: Any, data: object) -> str:
    """The message for an error in decoding `data`, which is plain values or JSON bytes."""
    if not isinstance(error, msgspec.ValidationError):
        return str(error)[:500]
    what, _, where = str(error).rpartition(" - at `") if " - at `" in str(error) else (str(error), "", "")
    steps = re.findall(r"[\w-]+|\.\.\.", where.partition("$")[2])
    info, name = field_info(kind, steps), ".".join(s for s in steps if not s.isdigit() and s != "...")
    if found := re.fullmatch(r"Object missing required field `(.*)`", what):
        rule = allowed(field_info(kind, (*steps, found[1])))
        return f"{name}.{found[1]} is missing: it must be {rule}".lstrip(".")
    if found := re.fullmatch(r"Object contains unknown field `(.*)`", what, re.DOTALL):
        known = ", ".join(field.encode_name for it in forms_of(info) for field in getattr(it, "fields", ()))
        # Clients of 0.4.0 recognise an unknown argument by msgspec's words.
        words = f"{name} has no field {_shown(found[1])}" if name else what[:200]
        return f"{words}; there are: {known or 'none'}"
    if where.startswith("key"):
        return f"each name in {name} must be {allowed(_part(info, 'key_type'))}"
    if not what.startswith(("Expected", "Invalid", "Number", "Integer")):
        return f"{name}: {what[:500]}".removeprefix(": ")
    return f"{name or 'the input'} must be {allowed(info)}{_instead(data, steps)}"


def _instead(data: Any, steps: list[str]) -> str:
    if re.search("password|secret|token|key|hash|data", "".join(steps)):
        return ""
    with suppress(LookupError, TypeError, ValueError, RecursionError):
        data = msgspec.json.decode(data) if isinstance(data, bytes) else data
        for step in steps:
            data = data[step if isinstance(data, dict) else int(step)]
        return "" if isinstance(data, dict | list | tuple) else f", not {_shown(data)}"
    return ""


def _shown(value: object) -> str:
    text = repr(value) if isinstance(value, str) else msgspec.json.encode(value).decode()
    return text if len(text) <= _SHOWN_CHARS_MAX else f"{text[:_SHOWN_CHARS_MAX]}..."


_type_info = lru_cache(maxsize=256)(inspect.type_info)


def field_info(shape: Any, steps: Iterable[str | int] = ()) -> Any:
    """The type of the field at a path; None if there is no such field."""
    info: Any = _type_info(shape)
    for step in map(str, steps):
        if step == "...":
            info = _part(info, "value_type")
        elif step.isdigit():
            fixed = _part(info, "item_types") or [field.type for field in _part(info, "fields") or ()]
            info = _part(info, "item_type") or next(iter(fixed[int(step) :]), None)
        else:
            info = next((it.type for it in _part(info, "fields") or () if it.encode_name == step), None)
    return info


def forms_of(info: Any) -> Iterator[Any]:
    if isinstance(info, inspect.Metadata):
        yield from forms_of(info.type)
    elif isinstance(info, inspect.UnionType):
        for each in info.types:
            yield from forms_of(each)
    else:
        yield info


def takes_fractions(info: Any) -> bool:
    return any(isinstance(form, inspect.FloatType) for form in forms_of(info))


def _part(info: Any, name: str) -> Any:
    return next((getattr(form, name) for form in forms_of(info) if hasattr(form, name)), None)


def allowed(info: Any) -> str:
    """The values of a type, in words that follow "must be"."""
    match info:
        case inspect.Metadata():
            schema = info.extra_json_schema or {}
            example = f", such as {schema['examples'][0]}" if schema.get("examples") else ""
            return schema.get("description") or allowed(info.type) + example
        case inspect.UnionType():
            return " or ".join(allowed(it) for it in info.types if not isinstance(it, inspect.NoneType))
        case inspect.EnumType() | inspect.LiteralType():
            values = info.values if isinstance(info, inspect.LiteralType) else [it.value for it in info.cls]
            return f"one of {', '.join(map(str, values))}"
        case inspect.IntType() | inspect.FloatType():
            return ("a whole number" if isinstance(info, inspect.IntType) else "a number") + _bounds(info)
        case inspect.StrType():
            form = " in the documented format" if info.pattern else ""
            return "a text" + _length(info, "character") + form
        case inspect.CollectionType():
            return "a list" + _length(info, "item")
        case _:
            return _PLAIN.get(type(info), "of another type")


_PLAIN: dict[type, str] = {
    inspect.BoolType: "true or false",
    inspect.BytesType: "base64 data within its size limit",
    inspect.TupleType: "a list with one item for each part",
    inspect.StructType: "a table",
    inspect.DictType: "a table",
}


def _bounds(info: inspect.IntType | inspect.FloatType) -> str:
    if info.ge is not None and info.le is not None:
        return f" from {info.ge:.15g} to {info.le:.15g}"
    limits = {">=": info.ge, ">": info.gt, "<=": info.le, "<": info.lt}
    return " and".join(f" {sign} {limit:.15g}" for sign, limit in limits.items() if limit is not None)


def _length(info: inspect.StrType | inspect.CollectionType, unit: str) -> str:
    least, most = info.min_length, info.max_length
    if most is None:
        return f" of at least {least} {unit}{'s' if least > 1 else ''}" if least else ""
    return f" of {least or 'up'} to {most} {unit}s"

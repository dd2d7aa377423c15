"""Reads TOML files strictly into structs. Each error has a file, line, field and hint.

Error messages use the fields' type annotations: `Meta(description=...)` describes valid strings, and
`examples` supplies sample values.

`Document` tracks where each value comes from: a line of the file, or an override such as `--set hosts=512`.
`to_toml` is the inverse, for plain values.
"""

from __future__ import annotations

import re
from collections.abc import Container, Iterator, Mapping
from datetime import date, time
from pathlib import Path
from typing import Any, TypeVar

import msgspec
from msgspec import inspect

from lucos.common.bad_values import allowed, field_info, forms_of, takes_fractions
from lucos.common.errors import InputError
from lucos.common.texts import parse_toml, read_text
from lucos.common.typos import did_you_mean
from lucos.common.units import SIZE_SUFFIXES, size_mib, unit_hint, whole_size, without_unit

T = TypeVar("T")
Step = str | int
Place = tuple[int, int]

_HEADER = re.compile(r"\s*\[\[?\s*([\w.-]+)")
_FIELD = re.compile(r"\s*([\w-]+)\s*=\s*")
_INSIDE = re.compile(r"(.+)\.(\d+)\.([\w-]+)")
_SYNTAX = re.compile(r"(.*) \(at (?:line (\d+), column (\d+)|end of document)\)")


class Places:
    """Lines and columns of the tables and fields of one text, as it is written in the usual, flat way.

    A field written otherwise (inline tables, dotted or quoted keys) gets the place of its table, or none.
    """

    def __init__(self, text: str, file: str) -> None:
        self._file = file
        self._fields: dict[tuple[str, int, str], Place] = {}
        self._texts: dict[tuple[str, int, str], Place] = {}
        self._lines = text.split("\n")
        table, index, counts, quote = "", 0, dict[str, int](), ""
        arrays: set[str] = set()
        for number, line in enumerate(self._lines, 1):
            if quote:
                quote = "" if quote in line else quote
            elif header := _HEADER.match(line):
                table = header[1]
                outer, _, inner = table.rpartition(".")
                if outer in arrays:  # a subtable of the array's latest element
                    table = f"{outer}.{counts[outer]}.{inner}"
                if line.lstrip().startswith("[["):
                    arrays.add(table)
                index = counts[table] = counts.get(table, -1) + 1
                self._fields[table, index, ""] = (number, header.start(1) + 1)
            elif field := _FIELD.match(line):
                key = (table, index, field[1])
                self._fields[key] = (number, field.start(1) + 1)
                value = line[field.end() :].rstrip("\r")
                opening = value[:3] if value[:3] in ("'''", '"""') else ""
                begin = (number, field.end() + 1 + (len(opening) or 1))
                self._texts[key] = (number + 1, 1) if opening and value == opening else begin
                quote = opening if opening not in value[3:] else ""

    def text_start(self, table: str, key: str) -> Place:
        """Where the string that `key` of `table` holds begins."""
        return self._texts.get((table, 0, key), (1, 1))

    def error(self, message: str, table: str, index: int = 0, key: str = "", *, hint: str = "") -> InputError:
        """An error at a field, or at its table when the field's place is not known."""
        if (table, index, "") not in self._fields and (inline := _INSIDE.fullmatch(table)):
            table, index, key = inline[1], int(inline[2]), inline[3]
        default = self._fields.get((table, index, ""), (0, 0))
        line, column = self._fields.get((table, index, key), default)
        return InputError(message, hint=hint, file=self._file, line=line, column=column)

    def syntax_error(self, message: str) -> InputError:
        """The error of `tomllib` whose message is given, at its place."""
        found = _SYNTAX.fullmatch(message)
        line, column = (
            (int(found[2]), int(found[3]))
            if found and found[2]
            else (
                len(self._lines),
                len(self._lines[-1]) + 1,
            )
        )
        what = found[1] if found else message
        return InputError(
            f"not valid TOML: {what[:1].lower()}{what[1:]}", file=self._file, line=line, column=column
        )


class Document:
    """The data of one TOML file, and where each value was written. Raises `InputError` if it is not TOML."""

    def __init__(self, text: str, file: str) -> None:
        self.file = file
        self.places = Places(text, file)
        self._origins: dict[tuple[Step, ...], tuple[str, str]] = {}
        try:
            self.data: dict[str, Any] = parse_toml(text)
        except ValueError as error:
            raise self.places.syntax_error(str(error)) from None

    @classmethod
    def read(cls, path: Path) -> Document:
        return cls(read_text(path), str(path))

    def override(self, path: str, value: Any, origin: str, swept: str = "") -> None:
        """Override the field at a dotted path. `origin` names the override in error messages.

        `swept` is the key of [sweep] that causes the override, if any.
        """
        *tables, key = path.split(".")
        at: Any = self.data
        for table in tables:
            at = at.setdefault(table, {})
            if not isinstance(at, dict):
                raise InputError(f"{origin}: {table} is not a table")
        at[key] = value
        self._origins[tuple(path.split("."))] = origin, swept

    def overridden(self, path: str) -> bool:
        """Whether the field at a dotted path has another value than the file says."""
        return tuple(path.split(".")) in self._origins

    def error(self, path: str, message: str, hint: str = "") -> InputError:
        """An error about the field at a dotted path (`platform.site.0.hosts`)."""
        steps = tuple(int(step) if step.isdigit() else step for step in path.split("."))
        for length in range(len(steps), 0, -1):
            origin, swept = self._origins.get(steps[:length], ("", ""))
            if swept:
                return self.places.error(f"{origin}: {message}", "sweep", 0, swept, hint=hint)
            if origin:
                return InputError(f"{origin}: {message}", hint=hint)
        table, index, key = self._split(steps)
        return self.places.error(message, table, index, key, hint=hint)

    def _split(self, steps: tuple[Step, ...]) -> tuple[str, int, str]:
        """(table, its index, key): the longest beginning of `steps` that the file has as a table."""
        table: list[str] = []
        index = 0
        at: Any = self.data
        for n, step in enumerate(steps):
            inside = at.get(str(step)) if isinstance(at, dict) else None
            if isinstance(at, list) and isinstance(step, int):
                index, at = step, at[step]
            elif isinstance(inside, dict) or (n + 1 < len(steps) and _is_tables(inside)):
                which = [str(index)] if n and isinstance(steps[n - 1], int) else []
                table, at, index = [*table, *which, str(step)], inside, 0
            else:
                return ".".join(table), index, str(step)
        return ".".join(table), index, ""

    def convert(self, shape: type[T]) -> T:
        """The data as a struct; raises `InputError` at the first thing that does not fit."""
        self.data = self._with_plain_sizes(self.data, field_info(shape), "")
        for path, name, known in _unknown(self.data, field_info(shape), ""):
            raise self._unknown_field(path, name, known)
        try:
            return msgspec.convert(self.data, shape)
        except msgspec.ValidationError as error:
            raise self._wrong(str(error), shape) from None
        except InputError as error:
            # Settings check themselves, and name the field (scheduler.strategy, dvms.variant) when they can.
            field = re.search(r"\b[a-z_]+(\.[a-z_]+)+\b", error.message)
            path = _ending(self.data, field[0].split("."), "") if field else ""
            raise self.error(path, error.message, error.hint) from None

    def _with_plain_sizes(self, data: Any, info: Any, path: str) -> Any:
        """A copy in which `memory = "4 GiB"` is `memory_mib = 4096`."""
        if isinstance(data, list) and (items := _items(info)) is not None:
            return [self._with_plain_sizes(item, items, f"{path}{n}.") for n, item in enumerate(data)]
        fields = {field.encode_name: field.type for struct in _structs(info) for field in struct.fields}
        if not (isinstance(data, dict) and fields):
            return data
        plain = {}
        for name, value in data.items():
            if not (field := _size_field(name, value, fields)):
                plain[name] = self._with_plain_sizes(value, fields.get(name), f"{path}{name}.")
            elif field != name and field in data:
                if not self.overridden(path + field):
                    raise self.error(
                        path + name, f"{name} and {field} set the same size", "delete one of them"
                    )
            else:
                plain[field] = _size_value(field, size_mib(value) or 0.0, fields[field])
        return plain

    def _unknown_field(self, path: str, name: str, known: list[str]) -> InputError:
        value = self._value((*path.split("."), name) if path else (name,))
        words = f"{_titled(path)} has no {'table' if isinstance(value, dict) else 'field'} {name}"
        stem = without_unit(name)
        hints = (unit_hint(key, value, name) for key in known if key != stem == without_unit(key))
        if any(name + suffix in known for suffix in SIZE_SUFFIXES):
            words = f"{name} = {_toml_value(value)} is not a size with a unit"
            return self.error(f"{path}.{name}".lstrip("."), words, _size_example(name))
        if not (hint := next(filter(None, hints), "")):
            words += did_you_mean(name, known)
        return self.error(f"{path}.{name}" if path else name, words, hint or f"there are {', '.join(known)}")

    def _value(self, steps: tuple[Step, ...]) -> Any:
        at: Any = self.data
        for step in steps:
            at = at[int(step)] if isinstance(at, list) else at[step]
        return at

    def _wrong(self, message: str, shape: type) -> InputError:
        """msgspec's `Expected X, got Y - at $.vms.per_host` in our words, at the field's line."""
        if " - at `key` in `$" in message:
            return self._wrong_key(message.rpartition("$")[2], shape)
        what, _, where = message.replace("`", "").partition(" - at $")
        steps = tuple(re.findall(r"[\w-]+", where))
        kind = field_info(shape, re.findall(r"[\w-]+|\.\.\.", where))
        path, key = ".".join(steps), ".".join(step for step in steps if not step.isdigit())
        value = self._value(steps)
        if "missing required field" in what:
            lacking = what.split()[-1]
            hint = f"add {_addition(lacking, field_info(shape, (*steps, lacking)))}"
            return self.error(path or lacking, f"{_titled(path)} lacks {lacking}", hint)
        rule = allowed(kind) if what.startswith(("Expected", "Invalid")) else what
        if what.startswith("Expected str") and ", got " in what and not rule.startswith("one of"):
            rule = "a text"  # the value lacks its quotes
        written = repr(value) if isinstance(value, str) else _toml_value(value)
        shown = "" if isinstance(value, dict | list) else f", not {written}"
        items = _items(field_info(shape, steps))
        tables = items is not None and any(_structs(items))
        hint = f"start each entry with [[{key}]]" if tables else unit_hint(key.rpartition(".")[2], value)
        if steps and field_info(shape, (*steps[:-1], f"{steps[-1]}_gib")) is not None:
            hint = f"for a size, {_size_example(steps[-1])}"
        if isinstance(value, date | time):
            shown, hint = "", "put quotes around the value"
        return self.error(path, f"{key}: must be {rule}{shown}", hint)

    def _wrong_key(self, where: str, shape: type) -> InputError:
        """The error for an invalid user-chosen key in a table. msgspec does not name the key."""
        steps = tuple(re.findall(r"[\w-]+", where))
        path, kind = ".".join(steps), getattr(field_info(shape, steps), "key_type", None)
        pattern = getattr(getattr(kind, "type", kind), "pattern", None)
        wrong = [repr(key) for key in self._value(steps) if pattern and not re.search(pattern, key)]
        rule = _schema_of(kind).get("description")
        words = f"{path}: {wrong[0] if wrong else 'one of its names'} is not allowed"
        return self.error(path, words, f"use {rule}" if rule else "")


def _titled(path: str) -> str:
    """The table header of a dotted path: `[vm]` for `vm.0`."""
    return f"[{re.sub(r'[.][0-9]+', '', path)}]" if path else "the file"


def _is_tables(value: object) -> bool:
    return isinstance(value, list) and bool(value) and isinstance(value[0], dict)


def _schema_of(info: Any) -> dict[str, Any]:
    """The description and examples in a field's type annotation."""
    if isinstance(info, inspect.UnionType):
        return next(filter(None, map(_schema_of, info.types)), {})
    return (info.extra_json_schema or {}) if isinstance(info, inspect.Metadata) else {}


def _addition(name: str, info: Any) -> str:
    """What to write for a field or table that is missing: `[ve] with name = "shop"`."""
    items = _items(info)
    struct = next(_structs(info if items is None else items), None)
    if struct is None:
        examples = _schema_of(info).get("examples")
        return f"{name} = {_toml_value(examples[0]) if examples else '...'}"
    needed = [_addition(field.encode_name, field.type) for field in struct.fields if field.required]
    title = f"[{name}]" if items is None else f"[[{name}]]"
    return f"a table {title} with {' and '.join(needed)}" if needed else f"a table {title}"


def _size_field(name: str, value: object, fields: Container[str]) -> str:
    """The field that a size with a unit is for: `memory_mib` for `memory` or `memory_mib`; else ""."""
    if size_mib(value) is None:
        return ""
    names = (name,) if name.endswith(SIZE_SUFFIXES) else (name + suffix for suffix in SIZE_SUFFIXES)
    return next((each for each in names if each in fields), "")


def _size_example(key: str) -> str:
    return f'write a number with M, G or T, such as {key} = "512M" or {key} = "1.5G"'


def _size_value(field: str, mib: float, info: Any) -> float:
    exact = mib / 1024 if field.endswith("_gib") else mib
    return exact if takes_fractions(info) else whole_size(field, mib)


def _structs(info: Any) -> Iterator[Any]:
    """The struct types that a value of this type may be."""
    return (form for form in forms_of(info) if isinstance(form, inspect.StructType))


def _items(info: Any) -> Any:
    """The item type of a list type, or None for other types."""
    if isinstance(info, inspect.UnionType):
        return next(filter(None, map(_items, info.types)), None)
    if isinstance(info, inspect.Metadata):
        return _items(info.type)
    return getattr(info, "item_type", None)


def _unknown(data: Any, info: Any, path: str) -> Iterator[tuple[str, str, list[str]]]:
    """(path, name, known names) of the fields that no struct of this type has."""
    if isinstance(data, list):
        for n, item in enumerate(data):
            yield from _unknown(item, _items(info), f"{path}.{n}")
    struct = next(_structs(info), None)
    if not isinstance(data, dict) or struct is None:
        return
    fields = {field.encode_name: field.type for field in struct.fields}
    for name, value in data.items():
        if name not in fields:
            yield path, name, list(fields)
        else:
            yield from _unknown(value, fields[name], f"{path}.{name}" if path else name)


def _ending(data: dict[str, Any], steps: list[str], path: str) -> str:
    """The dotted field of `data` that ends with `steps`; empty when there is none."""
    at: Any = data
    for step in steps:
        at = at.get(step) if isinstance(at, dict) else None
    if at is not None:
        return f"{path}{'.'.join(steps)}"
    tables = ((key, table) for key, table in data.items() if isinstance(table, dict))
    return next(filter(None, (_ending(table, steps, f"{path}{key}.") for key, table in tables)), "")


def read_value(text: str) -> Any:
    """A value as TOML writes it (`512`, `[1, 2]`, `true`); anything else is a text."""
    try:
        return parse_toml(f"value = {text}")["value"]
    except ValueError:
        return text


def to_toml(data: Mapping[str, Any], path: str = "") -> str:
    """Plain values (of `msgspec.to_builtins`) as TOML; a field that is None is left out."""
    lines, tables = [], []
    for key, value in data.items():
        key = key if re.fullmatch(r"[\w-]+", key) else _toml_value(key)
        name = f"{path}.{key}" if path else key
        if isinstance(value, dict):
            tables.append(f"\n[{name}]\n{to_toml(value, name)}")
        elif isinstance(value, list | tuple) and value and isinstance(value[0], dict):
            tables += [f"\n[[{name}]]\n{to_toml(item, name)}" for item in value]
        elif value is not None:
            lines.append(f"{key} = {_toml_value(value)}\n")
    return "".join((*lines, *tables))


def _toml_value(value: Any) -> str:
    if isinstance(value, list | tuple):
        return f"[{', '.join(map(_toml_value, value))}]"
    # JSON writes texts, numbers and booleans as TOML does.
    return msgspec.json.encode(value).decode()

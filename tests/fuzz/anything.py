"""Random values of any type that messages and records are made of."""

from __future__ import annotations

import enum
from random import Random
from typing import Any

import msgspec
from msgspec import inspect

TEXTS = (
    "",
    "h1",
    "h2",
    "shop.web1",
    "../../etc/passwd",
    "a/b",
    "\n",
    "\0",
    "é",
    "x" * 300,
    "%s{}",
    "-1",
    "10.0.0.1",
)
NUMBERS = (0, 1, -1, 7, 2**31, 2**53, 2**63 - 1, -(2**63), 2**64 - 1)
FLOATS = (0.0, -1.0, 0.5, 1e308, -1e308, float("inf"), float("nan"))
DEPTH_MAX = 6


def any_of(random: Random, kind: Any) -> Any:
    """A value of a type, sometimes one that its checks refuse."""
    return _value(random, inspect.type_info(kind), 0)


def _value(random: Random, info: inspect.Type, depth: int) -> Any:
    match info:
        case inspect.Metadata():
            return _value(random, info.type, depth)
        case inspect.StructType() | inspect.NamedTupleType():
            fields = [field for field in info.fields if field.required or random.random() < 0.5]
            return info.cls(**{field.name: _value(random, field.type, depth + 1) for field in fields})
        case inspect.UnionType():
            return _value(random, random.choice(info.types), depth)
        case inspect.EnumType():
            return random.choice(list[enum.Enum](info.cls))
        case inspect.LiteralType():
            return random.choice(info.values)
        case inspect.NoneType():
            return None
        case inspect.BoolType():
            return random.random() < 0.5
        case inspect.IntType():
            return random.choice(NUMBERS)
        case inspect.FloatType():
            return random.choice(FLOATS)
        case inspect.BytesType():
            return random.randbytes(random.randrange(20))
        case inspect.StrType():
            return random.choice(TEXTS)
        case inspect.TupleType():
            return tuple(_value(random, item, depth + 1) for item in info.item_types)
        case inspect.DictType():
            keys = [_value(random, info.key_type, depth + 1) for _ in range(_count(random, depth))]
            return {key: _value(random, info.value_type, depth + 1) for key in keys}
        case inspect.CollectionType():
            items = [_value(random, info.item_type, depth + 1) for _ in range(_count(random, depth))]
            return tuple(items) if isinstance(info, inspect.VarTupleType) else items
        case inspect.AnyType() | inspect.RawType():
            return msgspec.Raw(b"null") if isinstance(info, inspect.RawType) else random.choice(TEXTS)
    raise TypeError(f"no values of {info} are made here")


def _count(random: Random, depth: int) -> int:
    return random.randrange(3) if depth < DEPTH_MAX else 0

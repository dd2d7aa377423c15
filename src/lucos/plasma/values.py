"""The values of expressions (numbers, strings, names and sets), and the operators on them.

Sets keep their written order. A set holds either atoms or sets; a mixed set is flattened. Operators raise
`OperatorError` with a message for users. A `WorkLimit` bounds all work.
"""

from __future__ import annotations

import math
import operator
from collections.abc import Callable, Hashable, Iterable, Iterator
from typing import Any, TypeAlias

import msgspec

SET_MAX = 1_000_000
DEPTH_MAX = 16
NUMBER_MAX = 10**15
WORK_MAX = 10_000_000


class OperatorError(Exception):
    """An operator got invalid operands."""


class Exhausted(Exception):
    """The script exceeds its budget."""


class WorkLimit:
    """Counts elements of sets, statements and constraints."""

    def __init__(self, left: int = WORK_MAX) -> None:
        self._left = left

    def spend(self, work: int) -> None:
        self._left -= work
        if self._left < 0:
            raise Exhausted


class Name(msgspec.Struct, frozen=True, gc=False):
    """A VM or host name, with its source offsets. -1 means: use the enclosing expression's position."""

    text: str
    start: int = -1
    end: int = -1
    is_node: bool = False


class VmsOf(Name, frozen=True, gc=False):
    """All current and future VMs of a VE: `$shop` in the cluster script."""


class Text(msgspec.Struct, frozen=True, gc=False):
    text: str


Number = int | float
Atom = Number | Name | Text
Value: TypeAlias = "Atom | Group"


class Group(msgspec.Struct, frozen=True, eq=False):
    """A set, with elements keyed by `identity`. `depth` is 1 for a set of atoms, 2 for a set of such sets."""

    items: dict[Hashable, Value]
    depth: int = 1

    @property
    def identity(self) -> frozenset[Hashable]:
        return frozenset(self.items)

    def atoms(self) -> Iterator[Atom]:
        """The atoms at any depth, in order; those that are in several sets come several times."""
        for value in self.items.values():
            if isinstance(value, Group):
                yield from value.atoms()
            else:
                yield value


EMPTY = Group({})


def identity(value: Value) -> Hashable:
    """A value's equality key. A name equals a string with the same text, with or without `@`."""
    if isinstance(value, Group):
        return value.identity
    return value.text if isinstance(value, Name | Text) else value


def group_of(values: Iterable[Value], budget: WorkLimit) -> Group:
    """The set of these values. It is flattened if any value is not a set."""
    elements = list(values)
    depth = max((v.depth for v in elements if isinstance(v, Group)), default=0)
    if depth and not all(isinstance(v, Group) for v in elements):
        groups = (v.atoms() if isinstance(v, Group) else (v,) for v in elements)
        elements, depth = [atom for atoms in groups for atom in atoms], 0
    budget.spend(
        len(elements) + (sum(len(v.items) for v in elements if isinstance(v, Group)) if depth else 0)
    )
    if len(elements) > SET_MAX:
        raise OperatorError(f"a set of {len(elements)} elements, at most {SET_MAX}")
    if depth >= DEPTH_MAX:
        raise OperatorError(f"sets in sets deeper than {DEPTH_MAX}")
    return Group({identity(v): v for v in elements}, depth + 1)


def as_group(value: Value) -> Group:
    """A set as it is, an atom as a set of one."""
    return value if isinstance(value, Group) else Group({identity(value): value})


def flat_names(value: Value) -> list[Name]:
    return [atom for atom in as_group(value).atoms() if isinstance(atom, Name)]


def described(value: Value) -> str:
    """The value's type, as error messages name it."""
    if isinstance(value, Group):
        return "a set" if value.depth == 1 else "a set of sets"
    return "a name" if isinstance(value, Name) else "a text" if isinstance(value, Text) else "a number"


def truth(value: Value) -> bool:
    """Whether a condition holds; conditions are numbers."""
    if isinstance(value, int | float):
        return value != 0
    raise OperatorError(f"a condition is expected, not {described(value)}; #set counts a set")


def cardinality(value: Value) -> int:
    return len(_countable(as_group(value)).items)


def _countable(group: Group) -> Group:
    if isinstance(first := next(group.atoms(), None), VmsOf):
        raise OperatorError(f"{first.text} means VMs that come and go: they cannot be counted or split")
    return group


def negated(value: Value) -> Number:
    if isinstance(value, int | float):
        return -value
    raise OperatorError(f"- before {described(value)}; it takes a number")


def combined(symbol: str, left: Value, right: Value, budget: WorkLimit) -> Value:
    """`left symbol right`, for every operator but && and ||."""
    if symbol in _COMPARISONS:
        return int(_compared(symbol, left, right))
    if isinstance(left, int | float) and isinstance(right, int | float):
        return _calculated(symbol, left, right)
    if symbol in ("/", "%") and isinstance(right, int | float):
        return _parts(symbol, _countable(as_group(left)), right, budget)
    if isinstance(left, int | float) or isinstance(right, int | float) or symbol not in _OF_SETS:
        raise OperatorError(f"{symbol} between {described(left)} and {described(right)}")
    return _OF_SETS[symbol](as_group(left), as_group(right), budget)


def _calculated(symbol: str, left: Number, right: Number) -> Number:
    if symbol in ("/", "%") and right == 0:
        raise OperatorError("division by zero")
    try:
        if symbol == "^" and abs(left) > 1 and right * math.log(abs(left)) > math.log(NUMBER_MAX):
            raise OverflowError
        result = _ARITHMETIC[symbol](left, right)
    except (OverflowError, ZeroDivisionError):
        result = math.inf
    return bounded(result, f"{left:g} {symbol} {right:g}")


def bounded(number: Number | complex, written: str) -> Number:
    """The number, as an int if it is whole. Raises `OperatorError` if it is not real or too large."""
    if isinstance(number, complex) or not abs(number) <= NUMBER_MAX:
        raise OperatorError(f"{written} is no number between -1e15 and 1e15")
    return int(number) if number == int(number) else number


def _compared(symbol: str, left: Value, right: Value) -> bool:
    compare = _COMPARISONS[symbol]
    if isinstance(left, int | float) and isinstance(right, int | float):
        return bool(compare(left, right))
    if isinstance(left, int | float) or isinstance(right, int | float):
        if symbol in ("==", "!="):
            return symbol == "!="
        raise OperatorError(f"{described(left)} cannot be compared with {described(right)}")
    # Sets compare by inclusion.
    return bool(compare(as_group(left).identity, as_group(right).identity))


def _alike(left: Group, right: Group, budget: WorkLimit) -> tuple[Group, Group]:
    """Flatten both sets if their depths differ. An empty set matches any depth."""
    if left.depth == right.depth or not left.items or not right.items:
        return left, right
    flat = (group_of(g.atoms(), budget) for g in (left, right))
    return next(flat), next(flat)


def _union(left: Group, right: Group, budget: WorkLimit) -> Group:
    left, right = _alike(left, right, budget)
    budget.spend(len(right.items) + len(left.items) // 8)
    if len(left.items) + len(right.items) > SET_MAX:
        raise OperatorError(f"a union of more than {SET_MAX} elements")
    return Group(left.items | right.items, left.depth if left.items else right.depth)


def _difference(left: Group, right: Group, budget: WorkLimit) -> Group:
    left, right = _alike(left, right, budget)
    budget.spend(len(left.items))
    return Group({k: v for k, v in left.items.items() if k not in right.items}, left.depth)


def _product(left: Group, right: Group, budget: WorkLimit) -> Group:
    """The Cartesian product, as a set of sets. Chained products give longer combinations."""
    size = len(left.items) * len(right.items)
    if size > SET_MAX:
        raise OperatorError(f"a product of {size} pairs, at most {SET_MAX}")
    budget.spend(4 * size)

    lefts, rights = ([as_group(v).items.values() for v in side.items.values()] for side in (left, right))
    return group_of((group_of([*a, *b], budget) for a in lefts for b in rights), budget)


def _parts(symbol: str, whole: Group, number: Number, budget: WorkLimit) -> Group:
    """`whole / n`: n parts whose sizes differ by at most one. `whole % n`: parts of n (the last: up to n)."""
    elements = list(whole.items.items())
    if not isinstance(number, int) or number < 1:
        raise OperatorError(f"{symbol} {number:g}: a set is split by a whole number from 1")
    if symbol == "/" and number > len(elements):
        raise OperatorError(f"{len(elements)} elements cannot be split into {number} parts")
    budget.spend(len(elements))
    count = number if symbol == "/" else max(1, math.ceil(len(elements) / number))
    size, larger = divmod(len(elements), count) if symbol == "/" else (number, 0)
    parts: list[Group] = []
    begin = 0
    for index in range(count):
        end = begin + size + (index < larger)
        parts.append(Group(dict(elements[begin:end]), whole.depth))
        begin = end
    return group_of(parts, budget)


_COMPARISONS: dict[str, Callable[[Any, Any], bool]] = {
    "==": operator.eq,
    "!=": operator.ne,
    "<": operator.lt,
    "<=": operator.le,
    ">": operator.gt,
    ">=": operator.ge,
}
_ARITHMETIC: dict[str, Callable[[Number, Number], Number]] = {
    "+": operator.add,
    "-": operator.sub,
    "*": operator.mul,
    "/": operator.truediv,
    "%": operator.mod,
    "^": operator.pow,
}
_OF_SETS: dict[str, Callable[[Group, Group, WorkLimit], Group]] = {
    "+": _union,
    "-": _difference,
    "*": _product,
}

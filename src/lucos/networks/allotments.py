"""Each cell's own network numbers and automatic subnets. MAC addresses follow from the network number.

The first cell has the lower half of the numbers, and the default pools. A number thus identifies its cell.
"""

from __future__ import annotations

from ipaddress import IPv4Network

CELLS_MAX = 256
SUBNET_PREFIX_MIN = 20
"""The largest automatic subnet in the pool of a later cell."""
_FIRST_CELL = range(1, 2**23)
_NUMBERS = 2**23 // CELLS_MAX
LATER_POOLS = IPv4Network("10.128.0.0/9")
_POOL_PREFIX = 17


def numbers_of(cell: int) -> range:
    first = _FIRST_CELL.stop + cell * _NUMBERS
    return range(first, first + _NUMBERS) if cell else _FIRST_CELL


def cell_of(network: int) -> int:
    return max(network - _FIRST_CELL.stop, 0) // _NUMBERS


def next_number(network: int) -> int:
    """The following network number of the same cell, which wraps around."""
    numbers = numbers_of(cell_of(network))
    return network + 1 if network + 1 in numbers else numbers.start


def pool_of(cell: int) -> str:
    """The pool of a cell other than the first."""
    return f"{LATER_POOLS[cell << 32 - _POOL_PREFIX]}/{_POOL_PREFIX}"

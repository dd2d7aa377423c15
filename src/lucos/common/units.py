"""Quantities with units, as users write them in files and on the command line."""

from __future__ import annotations

import re

_QUANTITY = re.compile(r"\s*(\d{1,15}(?:\.\d{1,15})?)\s*([a-z%/]+)\s*", re.ASCII | re.IGNORECASE)
# G and GB mean GiB, as in QEMU.
_SIZES_MIB = {f"{prefix}{end}": 1024.0**n for n, prefix in enumerate("mgt") for end in ("", "b", "i", "ib")}
_SMALL_SIZES_MIB = {"bytes": 2.0**-20, "k": 2.0**-10, "kb": 2.0**-10, "kib": 2.0**-10}
_TIMES_S = {
    "ns": 1e-9,
    "us": 1e-6,
    **dict.fromkeys(("ms", "millis"), 0.001),
    **dict.fromkeys(("s", "sec", "secs", "seconds"), 1.0),
    **dict.fromkeys(("m", "min", "mins", "minutes"), 60.0),
    **dict.fromkeys(("h", "hour", "hours"), 3600.0),
    **dict.fromkeys(("d", "day", "days"), 86400.0),
}
_RATES_MIBPS = {
    **dict.fromkeys(("mib/s", "mibps"), 1.0),
    **dict.fromkeys(("gib/s", "gibps"), 1024.0),
    **dict.fromkeys(("mbit/s", "mbit"), 0.11921),
    **dict.fromkeys(("gbit/s", "gbit"), 119.21),
}
# As bits per second. Some users mean bytes.
_AMBIGUOUS_RATES = {"kbps": 0.00011921, "mbps": 0.11921, "gbps": 119.21}
# By the suffix of a key: its unit in words, and the factors of all units of that dimension.
_KEY_UNITS: dict[str, tuple[str, dict[str, float]]] = {
    "s": ("seconds", _TIMES_S),
    "ms": ("milliseconds", _TIMES_S),
    "h": ("hours", _TIMES_S),
    "days": ("days", _TIMES_S),
    "mib": ("MiB", _SIZES_MIB | _SMALL_SIZES_MIB),
    "gib": ("GiB", _SIZES_MIB | _SMALL_SIZES_MIB),
    "bytes": ("bytes", _SIZES_MIB | _SMALL_SIZES_MIB),
    "mibps": ("MiB per second", _RATES_MIBPS),
    "mbit": ("Mbit per second", _RATES_MIBPS),
    "pct": ("percent", {"%": 1.0, "pct": 1.0, "percent": 1.0}),
}
UNITS = frozenset({*_AMBIGUOUS_RATES}.union(*(factors for _, factors in _KEY_UNITS.values())))
"""The words that name a unit."""
SIZE_SUFFIXES = ("_mib", "_gib")


def size_mib(value: object) -> float | None:
    """The MiB of a text such as `512m` or `4 GiB`; None for anything else."""
    found = _QUANTITY.fullmatch(value) if isinstance(value, str) else None
    factor = _SIZES_MIB.get(found[2].lower()) if found else None
    return float(found[1]) * factor if found and factor else None


def whole_size(key: str, mib: float) -> int:
    """A size in the unit of a key that ends in _mib or _gib. GiB are rounded up."""
    return -(-round(mib) // 1024) if key.endswith("_gib") else round(mib)


def size_like(old: str, key: str, amount: int) -> str:
    """An amount in the unit of `key`, spelled like the size `old`. A fraction gets a smaller unit."""
    if whole_size(key, size_mib(old) or 0) == amount:
        return old
    mib, unit = amount * _SIZES_MIB[key[-3:]], old.strip().lstrip("0123456789.")
    while mib % (factor := _SIZES_MIB[unit.strip().lower()]) and factor > 1:
        unit = unit.translate(str.maketrans("TtGg", "GgMm"))
    return f"{mib / factor:.15g}{unit}"


def without_unit(key: str) -> str:
    """`memory` for `memory_gib`. A key without a unit stays as it is."""
    stem, _, suffix = key.rpartition("_")
    return stem if stem and suffix in UNITS else key


def factor_to(key: str, unit: str) -> float | None:
    """What converts an amount in `unit` to the unit that a key names; None if their dimensions differ."""
    suffix = key.rpartition("_")[2]
    factors = _KEY_UNITS[suffix][1] if suffix in _KEY_UNITS else {}
    return factors[unit.lower()] / factors[suffix] if unit.lower() in factors else None


def unit_hint(key: str, value: object, written_as: str = "") -> str:
    """How to write a value under a key that names its unit; "" for another key.

    The value's own unit is in its text, or in the key `written_as`. A number without one is not repeated.
    """
    suffix = key.rpartition("_")[2]
    if suffix not in _KEY_UNITS:
        return ""
    words, factors = _KEY_UNITS[suffix]
    if isinstance(value, int | float) and without_unit(written_as) != written_as:
        value = f"{value} {written_as.rpartition('_')[2]}"
    found = _QUANTITY.fullmatch(value) if isinstance(value, str) else None
    if found and factors is _RATES_MIBPS and found[2].lower() in _AMBIGUOUS_RATES:
        bits = _amount(key, float(found[1]) * _AMBIGUOUS_RATES[found[2].lower()] / factors[suffix])
        return f"{key} is a number of {words}: if {found[1]} {found[2]} counts bits, write {key} = {bits}"
    if found is None or (factor := factor_to(key, found[2])) is None:
        or_size = ', or a size such as "4 GiB"' if key.endswith(SIZE_SUFFIXES) else ""
        return f"{key} is a number of {words}{or_size}"
    return f"{key} is a number of {words}: write {key} = {_amount(key, float(found[1]) * factor)}"


def _amount(key: str, number: float) -> str:
    """Most sizes must be whole numbers, unless they have a unit."""
    if key.endswith(SIZE_SUFFIXES) and number % 1:
        return f'"{round(number * (1024 if key.endswith("_gib") else 1), 9):.15g} MiB"'
    return f"{round(number, 9):.15g}"

"""A host's electrical power, and where the figure comes from."""

from __future__ import annotations

from collections.abc import Iterable
from enum import StrEnum

import msgspec


class WattsSource(StrEnum):
    """In order of preference. `rapl` covers only CPU and memory, and `model` is not measured."""

    BMC = "bmc"
    RAPL = "rapl"
    MODEL = "model"


class PowerDraw(msgspec.Struct, frozen=True):
    """The power that a host draws."""

    watts: float
    source: WattsSource


_LABELS = {"bmc": "BMC", "rapl": "RAPL (CPU and memory only)", "model": "model (not measured)"}


def sources_text(sources: Iterable[WattsSource]) -> str:
    present = set(sources)
    return ", ".join(label for source, label in _LABELS.items() if source in present)

"""Decides which cells need relays, and which hosts relay for them. Sans-IO.

Relays follow from the directory, so a caller finds them without an announcement.
"""

from __future__ import annotations

from collections.abc import Mapping
from hashlib import sha256

from lucos.control.federation.directory import Cell

RELAY_SITES_MAX = 4


def relay_sites(cells: Mapping[str, Cell], primary: str, name: str) -> list[Cell]:
    """The cells that may relay for the cell `name`, best first. No cell can displace the primary."""
    able = (cell for cell in cells.values() if cell.name != name and not cell.hidden)
    ranked = sorted(able, key=lambda cell: (cell.name != primary, cell.relayed, _spread(name, cell.name)))
    return ranked[:RELAY_SITES_MAX]


def _spread(name: str, choice: str) -> bytes:
    return sha256(f"{name} {choice}".encode()).digest()

"""Searches, filters and sorts the rows of a census."""

from __future__ import annotations

from collections.abc import Callable, Container, Iterable
from operator import attrgetter
from typing import Any

from lucos.api.answers import NodeRow, VmRow
from lucos.api.requests import HostWindow, VmWindow
from lucos.common.plain import natural
from lucos.control.power_states import PowerState
from lucos.monitoring.overview.census import LOST, SILENT, UNREACHABLE
from lucos.overlay.members import Status

_DOWN = {
    SILENT: "does not answer",
    UNREACHABLE: "its site is unreachable",
    Status.DEAD: "is dead",
    Status.LEFT: "its agent is stopped",
    PowerState.FAILED: "failed to wake",
}


def vm_trouble(row: VmRow) -> str:
    return row.trouble or ("no host has it" if row.state == LOST else row.no_heartbeat)


def vm_risk(row: VmRow) -> str:
    return row.at_risk or row.backup


def is_down(row: NodeRow) -> bool:
    return row.status in _DOWN


def is_asleep(row: NodeRow) -> bool:
    return row.status in (PowerState.ASLEEP, PowerState.WAKING)


def host_trouble(row: NodeRow) -> str:
    return _DOWN.get(row.status) or "; ".join(filter(None, (row.violation, *map(str, row.conditions))))


VM_GROUPS: dict[str, Callable[[VmRow], object]] = {
    "moving": attrgetter("migrating_to"),
    "trouble": vm_trouble,
    "at-risk": vm_risk,
}
_HOST_GROUPS: dict[str, Callable[[NodeRow], object]] = {
    "draining": attrgetter("draining"),
    "trouble": host_trouble,
}
_HOST_KEYS: dict[str, Callable[[NodeRow], Any]] = {
    "site": lambda row: natural(row.site),
    "cpu": lambda row: row.cpu_demand_pct / (row.cpu_capacity_pct or 1.0),
    "memory": lambda row: row.memory_used_mib / (row.memory_capacity_mib or 1.0),
}


def search_text(row: VmRow) -> str:
    return " ".join((row.id, row.node, row.image, row.address, row.owner, *row.tags)).lower()


def site_of(name: str) -> str:
    """The other autonomous site in `SITE/NAME`. Empty for a name of this site."""
    site, slash, _ = name.partition("/")
    return site if slash else ""


def select_vms(
    rows: list[VmRow], texts: list[str], hosts: Iterable[NodeRow], asked: VmWindow, sites: Container[str]
) -> list[VmRow]:
    """Filter and sort VM rows. `rows` must be sorted by name, with each `search_text` in `texts`.

    `sites` are the autonomous sites that `asked.site` selects, as `site_of` names them.
    """
    found: Iterable[int] = range(len(rows))
    for word in set(asked.search.lower().split()):
        found = [i for i in found if word in texts[i]]
    rows = [rows[i] for i in found]
    if asked.state:
        rows = list(filter(VM_GROUPS.get(asked.state, lambda row: row.state == asked.state), rows))
    if tags := {tag.lower() for tag in asked.tags}:
        rows = [row for row in rows if row.tags and tags.issubset(map(str.lower, row.tags))]
    if asked.site:
        there = {host.name for host in hosts if host.site == asked.site}
        rows = [row for row in rows if row.node in there or site_of(row.id) in sites]
    if asked.node or asked.ve:
        rows = [row for row in rows if asked.node in ("", row.node) and asked.ve in ("", row.ve)]
    value = attrgetter(asked.sort)
    if asked.sort in ("node", "address"):
        keys = {text: natural(text) for text in set(map(value, rows))}
        rows.sort(key=lambda row: keys[value(row)])
    elif asked.sort != "id":
        rows.sort(key=value)
    return rows[::-1] if asked.descending else rows


def select_hosts(rows: list[NodeRow], asked: HostWindow, sites: Container[str]) -> list[NodeRow]:
    """Filter and sort host rows. `rows` must be sorted by name."""
    rows = [row for row in rows if asked.site in ("", row.site) or site_of(row.name) in sites]
    for word in set(asked.search.lower().split()):
        rows = [row for row in rows if word in f"{row.name} {row.site} {row.address}".lower()]
    if asked.state:
        rows = list(filter(_HOST_GROUPS.get(asked.state, lambda row: row.status == asked.state), rows))
    if asked.sort != "name":
        rows.sort(key=_HOST_KEYS.get(asked.sort, attrgetter(asked.sort)))
    return rows[::-1] if asked.descending else rows

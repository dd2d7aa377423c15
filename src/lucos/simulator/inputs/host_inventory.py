"""Reads a host inventory from a spreadsheet or an export, as `HostKind` entries."""

from __future__ import annotations

import re
from math import ceil, inf
from pathlib import Path
from unicodedata import normalize

import msgspec

from lucos.common.errors import InputError
from lucos.common.plain import counted, listed
from lucos.common.spreadsheets import TOTALS, Numbers, read_table
from lucos.common.texts import spelt_alike
from lucos.placement.exports.files import read_export
from lucos.placement.exports.inventory import Inventory
from lucos.placement.exports.rvtools import is_sheet
from lucos.simulator.inputs.platform_table import HostKind

SPEED_MAX = 20.0
"""The largest speed factor. A higher value in a table is read as a clock rate."""
_WANTED = ("cores", "memory")
_OPTIONAL = ("name", "site", "number", "speed", "link", "idle_watts", "full_watts")
# Alternative column titles, without units.
_NAMES = {
    "name": ("host", "hostname", "host_name", "node", "server", "machine"),
    "site": ("location", "datacenter", "datacentre", "data_center", "data_centre", "room"),
    "number": ("count", "quantity", "qty", "hosts"),
    "cores": ("cpu_cores", "cpus", "cpu", "physical_cores", "pes"),
    "memory": ("ram", "mem"),
    "link": ("network", "nic", "bandwidth", "bw"),
    "idle_watts": ("idle_power", "power_idle", "watts_idle", "idle_w", "idle_(w)"),
    "full_watts": (
        *("full_power", "max_power", "power_max", "watts_full", "max_watts", "max_w", "max_(w)"),
        *("peak_power", "power_peak", "peak_watts", "peak_w", "peak_(w)"),
    ),
}
_MEANT = {other: name for name, others in _NAMES.items() for other in others}
_UNIT = re.compile(r"_*[(\[]?(mib/s|mibps|gbit/s|gbps|gbe|mbit/s|mbps|mib|gib|tib|mb|gb|tb|w)[)\]]?")
_CELL = re.compile(r"([-+\d.,\s]*\d)\s*([A-Za-z/]*)")
# Memory is sold by powers of two, whatever it is called.
_MIB = {"mib": 1.0, "mb": 1.0, "gib": 1024.0, "gb": 1024.0, "tib": 2.0**20, "tb": 2.0**20}
_MIBPS = {"mib/s": 1.0, "mibps": 1.0}
_MIBPS |= dict.fromkeys(("gbit/s", "gbps", "gbe"), 1e9 / 8 / 2**20)
_MIBPS |= dict.fromkeys(("mbit/s", "mbps"), 1e6 / 8 / 2**20)
_FACTORS = {"memory": _MIB, "link": _MIBPS, "idle_watts": {"w": 1.0}, "full_watts": {"w": 1.0}}
_MHZ = {"mhz": 1.0, "ghz": 1000.0}
_CLOCK = re.compile(r"speed_*[(\[]?([mg]hz)[)\]]?")


def read_inventory(path: Path, notes: list[str] | None = None) -> tuple[HostKind, ...]:
    """The hosts of a table, line by line; raises `InputError` with the line and column at fault.

    `notes` gets a sentence if columns have no effect.
    """
    # A title above a table may begin as JSON does.
    own = path.suffix.lower() in (".csv", ".tsv") and not is_sheet(path)
    if not own and (export := read_export(path, guests=False)) is not None:
        return _exported(export, path, [] if notes is None else notes)
    table = read_table(path, _WANTED, _OPTIONAL, _meant)
    if table.others and notes is not None:
        note = f"{path.name}: columns without effect: {', '.join(table.others)}"
        if re.search("mips|[mg]hz", " ".join(table.others).lower()):
            note += "; only a column speed says how fast cores are: 1 is the core that loads are percent of"
        notes.append(note)
    columns = (*_WANTED, *_OPTIONAL)
    units = {column: _unit_of(title) for column, title in zip(columns, table.titles, strict=True)}
    rows = [
        _Row(path, line, dict(zip(columns, cells, strict=True)), units, table.numbers)
        for line, cells in table.rows
    ]
    found: list[HostKind] = []
    for row, speed in zip(rows, _speeds(rows, path, [] if notes is None else notes), strict=True):
        kind = row.kind(speed)
        if found and not kind.name and found[-1] == msgspec.structs.replace(kind, number=found[-1].number):
            kind = msgspec.structs.replace(kind, number=found.pop().number + kind.number)
        found.append(kind)
    if not found:
        raise InputError("the table has no hosts", file=str(path), hint="write a line for each host")
    if notes is not None:
        notes += (f"{path.name}: {words}" for words in spelt_alike((kind.site for kind in found), "site"))
    return tuple(found)


def _exported(export: Inventory, path: Path, notes: list[str]) -> tuple[HostKind, ...]:
    """The hosts of RVTools or Proxmox VE that can run VMs."""
    hosts = [host for host in export.hosts if not (host.down or host.maintenance)]
    if not hosts:
        raise InputError("all hosts of the export are down or in maintenance", file=str(path))
    notes.append(f"{path.name}: {counted(len(hosts), 'host')} of {export.source}; its VMs are not used")
    if absent := [host.name for host in export.hosts if host.down or host.maintenance]:
        notes.append(f"{path.name}: left out, as down or in maintenance: {listed(absent)}")
    if (clusters := len({host.cluster for host in hosts})) > 1:
        notes.append(f"{path.name}: its {clusters} clusters are simulated as one")
    if top_mhz := max(host.speed_mhz for host in hosts):
        notes.append(f"{path.name}: loads are percent of the fastest core, {top_mhz:g} MHz")
    sited = any(host.site for host in hosts)
    return tuple(
        HostKind(
            name=_word(host.name),
            site=_word(host.site).replace(".", "-") or ("none" if sited else ""),
            cores=ceil(host.cpus / host.threads_per_core),
            speed=host.speed_mhz / top_mhz if host.speed_mhz else 1.0,
            memory_mib=int(host.memory_mib),
        )
        for host in hosts
    )


def _word(name: str) -> str:
    return re.sub(r"[^\w.-]+", "-", normalize("NFC", name)).strip("-.")


def _speeds(rows: list[_Row], path: Path, notes: list[str]) -> list[float]:
    """Each row's speed factor. Clock rates become fractions of the highest rate."""
    speeds = [row.speed() for row in rows]
    clocks_mhz = [speed for speed in speeds if speed > SPEED_MAX]
    if not clocks_mhz:
        if speeds and min(speeds) > 1:
            words = f"a core does {min(speeds):g} times or more what a virtual CPU wants"
            notes.append(
                f"{path.name}: speed is a factor: {words}; name the column Speed (GHz) for clock rates"
            )
        return speeds
    for row, speed in zip(rows, speeds, strict=True):
        if speed <= SPEED_MAX:
            raise row.wrong("speed", "other hosts have a clock rate, and this one has none", "write 2400 MHz")
    top_mhz = max(clocks_mhz)
    notes.append(f"{path.name}: speed is read as MHz: loads are percent of the fastest core, {top_mhz:g} MHz")
    return [speed / top_mhz for speed in speeds]


def _meant(name: str) -> str:
    """The column that a title means: `memory` for `ram_(gb)`."""
    if _CLOCK.fullmatch(name):
        return "speed"
    plain = re.sub(rf"{_UNIT.pattern}$", "", name) if name not in _MEANT else name
    return _MEANT.get(plain, plain if plain in (*_WANTED, *_OPTIONAL) else name)


def _unit_of(title: str) -> str:
    found = re.search(rf"[\s_-]*{_UNIT.pattern}$", title.lower())
    found = found or _CLOCK.fullmatch(re.sub(r"[\s-]+", "_", title.lower()))
    return found[1] if found else ""


class _Row:
    """One line of the table."""

    def __init__(
        self, path: Path, line: int, cells: dict[str, str], units: dict[str, str], numbers: Numbers
    ) -> None:
        self._path, self._line, self._cells, self._units, self._numbers = path, line, cells, units, numbers

    def speed(self) -> float:
        """A factor, or above `SPEED_MAX` a clock rate in MHz."""
        return self._number("speed") if self._cells["speed"] else 1.0

    def kind(self, speed: float) -> HostKind:
        name, site = _word(self._cells["name"]), _word(self._cells["site"])
        if name.lower() in TOTALS:
            raise self.wrong("name", f"{name} is no host", "take the line of totals out")
        watts = tuple(self._number(key) for key in ("idle_watts", "full_watts") if self._cells[key])
        if len(watts) == 1:
            raise self.wrong("full_watts", "power is known only with both idle_watts and full_watts")
        if watts and watts[0] > watts[1]:
            words = f"a host draws {watts[1]:g} W at full load, and {watts[0]:g} W without any"
            raise self.wrong("full_watts", words, "are the columns the wrong way round?")
        return HostKind(
            number=self._whole("number") if self._cells["number"] else 1,
            name=name,
            site=site.replace(".", "-"),
            cores=self._whole("cores"),
            speed=speed,
            memory_mib=round(self._number("memory")),
            link_mibps=self._number("link") if self._cells["link"] else 0.0,
            watts=watts,
        )

    def _whole(self, column: str) -> int:
        value = self._number(column)
        if value != int(value):
            raise self.wrong(column, f"{self._cells[column]} is no whole number")
        return int(value)

    def _number(self, column: str) -> float:
        """The value of a cell in our unit, which the cell or the column's title names."""
        text = self._cells[column]
        cell = _CELL.fullmatch(text)
        factors = _FACTORS.get(column, {})
        unit = (cell[2].lower() if cell else "") or self._units[column]
        try:
            value = self._numbers.read(cell[1] if cell else text)
        except ValueError as error:
            raise self.wrong(column, str(error)) from None
        if not 0 < value < inf:
            raise self.wrong(column, f"{text} is not possible: it must be above 0")
        if column == "speed" and unit not in ("", "x"):
            if unit not in _MHZ or value * _MHZ[unit] <= SPEED_MAX:
                raise self.wrong(column, f"{text} is no speed", "write a factor such as 0.7, or 2400 MHz")
            return value * _MHZ[unit]
        if factors and unit not in factors and "w" not in factors:
            words = f"{text} has no unit" if not unit else f"{unit} is no unit of {column}"
            example = "256 GB" if column == "memory" else "10 Gbit/s"
            raise self.wrong(column, words, f"write {example}, or the unit into the column's name")
        return value * factors.get(unit, 1.0)

    def wrong(self, column: str, what: str, hint: str = "") -> InputError:
        return InputError(f"{column}: {what}", file=str(self._path), line=self._line, hint=hint)

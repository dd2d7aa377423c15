"""RVTools: the hosts and VMs of its sheets."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

from lucos.common.errors import InputError
from lucos.common.plain import listed
from lucos.common.spreadsheets import TOTALS
from lucos.common.texts import spelt_alike
from lucos.model import VmState
from lucos.placement.exports.inventory import GUESTS_MAX, HOSTS_MAX, Guest, Host, Inventory
from lucos.placement.exports.rvtools_sheets import (
    CLUSTERS,
    DATASTORES,
    DISKS,
    HOSTS,
    VMS,
    Row,
    bounded,
    is_rvtools,
    is_sheet,
    read_sheets,
    sheet_files,
)
from lucos.placement.exports.vsphere import add_datastores, add_restrictions, is_agent

__all__ = ["BYTES_MAX", "is_rvtools", "is_sheet", "read_rvtools", "sheet_files"]

BYTES_MAX = 256 * 2**20
_STATES = {"poweredon": VmState.RUNNING, "poweredoff": VmState.READY, "suspended": VmState.READY}
_UNCHECKED = (
    "whether the other hosts have each VM's networks and devices, and whether datastores outlive the loss",
)

# A cluster has up to three vCLS VMs, which vCenter hides from some users.
_HIDDEN_MIB = 512
# The memory that a host may use besides its VMs, as for vSAN.
_OWN_MIN_MIB, _OWN_SHARE = 32 * 1024, 0.4
_AGAIN = "export all sheets at one time, as a user who sees everything, and remove no rows"


def missing_vms(hosts: Sequence[tuple[Host, Row]], vms: Mapping[str, Sequence[Row]]) -> Iterator[str]:
    """Compare whole clusters, as VMs migrate while RVTools collects its sheets."""
    lacking, short = dict[tuple[str, str], float](), dict[tuple[str, str], list[str]]()
    for host, row in hosts:
        if host.down or not (column := next((c for c in ("vram", "#_vcpus", "#_vms") if row[c]), "")):
            continue
        rows = vms.get(host.name, ())
        on = _running(rows)
        if column == "#_vms":
            # Without the second column, the first may count the VMs that are off too.
            has, unit = float(len(on if row["#_vms_total"] else rows)), "VMs"
        else:
            own, unit = ("memory", "MiB") if column == "vram" else ("cpus", "vCPUs")
            has = sum(vm.total(own) for vm in on)
        key, stated = (host.cluster, column), row.total(column)
        lacking[key] = lacking.get(key, 0.0) + stated - has
        if stated > has:
            short.setdefault(key, []).append(f"{host.name} ({has:.0f} of {stated:.0f} {unit})")
    names = [name for key in short if lacking[key] > _HIDDEN_MIB * (key[1] == "vram") for name in short[key]]
    if names:
        yield f"the sheets disagree: {VMS} lacks VMs that {HOSTS} counts on {listed(names, 3)}; {_AGAIN}"


def unexplained_memory(hosts: Sequence[tuple[Host, Row]], vms: Mapping[str, Sequence[Row]]) -> Iterator[str]:
    """A host's usage includes the VMs that the exporting user may not see. Its other totals may not."""
    excess_mib: dict[str, float] = {}
    for host, row in hosts:
        if not host.down and (usage := re.fullmatch(r"([0-9]{1,3})([.,][0-9]*)? ?%?", row["memory_usage_%"])):
            size_mib = row.total("#_memory")
            known_mib = sum(vm.total("memory") for vm in _running(vms.get(host.name, ())))
            more_mib = size_mib * int(usage[1]) / 100 - known_mib - max(_OWN_MIN_MIB, _OWN_SHARE * size_mib)
            excess_mib[host.cluster] = excess_mib.get(host.cluster, 0.0) + more_mib
    if names := [name for name, more_mib in excess_mib.items() if more_mib > 0]:
        yield f"the hosts of {listed(names, 3)} use much more memory than the VMs of {VMS} have; {_AGAIN}"


def _running(vms: Sequence[Row]) -> list[Row]:
    return [vm for vm in vms if vm["powerstate"].lower().endswith("on")]


def missing_hosts(hosts: Sequence[Row], clusters: Sequence[Row]) -> Iterator[str]:
    """A cluster without any row in vHost is no part of the export."""
    has, stated = Counter(row["cluster"] for row in hosts), dict[str, float]()
    for row in clusters:
        stated[row["name"]] = stated.get(row["name"], 0.0) + row.total("numhosts")
    if names := [f"{name} ({has[name]} of {n:.0f})" for name, n in stated.items() if 0 < has[name] < n]:
        yield f"the sheets disagree: {HOSTS} lacks hosts of {CLUSTERS} in {listed(names, 3)}; {_AGAIN}"


def read_rvtools(path: Path, *, guests: bool = True) -> Inventory:
    """A workbook, a folder of CSV files, or one of these. Raises `InputError` with the place at fault."""
    found, hosts = Inventory("RVTools", unchecked=[*_UNCHECKED]), dict[tuple[str, str], Host]()
    sheets, optional = ((HOSTS, VMS), (CLUSTERS, DATASTORES, DISKS)) if guests else ((HOSTS,), ())
    rows = read_sheets(path, sheets, optional, BYTES_MAX, found.notes)
    host_rows = bounded(rows[HOSTS], HOSTS_MAX)
    if not host_rows:
        raise InputError(f"{HOSTS} has no hosts", file=str(path))
    # Names are unique only within one vCenter, and those of clusters within one datacenter.
    times = Counter(row["host"].lower() for row in host_rows)
    homes = Counter(
        name for name, *_ in {(r["cluster"], r["datacenter"], r["vi_sdk_server"]) for r in host_rows}
    )
    for row in host_rows:
        key = row.text("host").lower(), row["vi_sdk_server"] if times[row["host"].lower()] > 1 else ""
        if key[0] in TOTALS:
            raise row.wrong("host", f"{row['host']} is no host", "take the line of totals out")
        if key in hosts:
            raise row.wrong("host", f"{row['host']} is there twice")
        hosts[key] = _host(row, ".".join(filter(None, (row["host"], key[1]))), homes[row["cluster"]] > 1)
    found.hosts = list(hosts.values())
    found.notes += _doubts(host_rows)
    if not any(row["ht_active"] for row in host_rows):
        found.notes.append(f"{HOSTS} has no column HT Active, so hyperthreads are not counted")
    if not guests:
        return found

    def host_of(name: str, server: str) -> Host | None:
        return hosts.get((name.lower(), server if times[name.lower()] > 1 else ""))

    vm_rows, kept, seen = bounded(rows[VMS], GUESTS_MAX), [], dict[str, list[Row]]()
    for row in vm_rows:
        if host := host_of(row["host"], row["vi_sdk_server"]):
            host.down |= row["connection_state"].lower() == "disconnected"
            seen.setdefault(host.name, []).append(row)
        if guest := _guest(row, host, found):
            kept.append((guest, row))
    found.guests = [guest for guest, _ in kept]
    found.disambiguate_names()
    for sheet, some in ((VMS, vm_rows), (HOSTS, host_rows)):
        if some and (titles := some[0].unknown_titles()):
            found.not_understood[f"the columns {listed(titles)} of {sheet}"] = None
    host_lines, clusters = list(zip(found.hosts, host_rows, strict=True)), bounded(rows[CLUSTERS], HOSTS_MAX)
    found.gaps += [*missing_vms(host_lines, seen)] or unexplained_memory(host_lines, seen)
    found.gaps += missing_hosts(host_rows, clusters)
    add_restrictions(found, kept, host_lines, clusters)
    add_datastores(found, kept, bounded(rows[DATASTORES], GUESTS_MAX), rows[DISKS], host_of)
    return found


def _doubts(rows: list[Row]) -> Iterator[str]:
    """Warn of spelling variants and missing cluster names, which may partition the hosts unintentionally."""
    for column in ("cluster", "datacenter"):
        yield from spelt_alike((row[column] for row in rows), column)
    if len(rows) > 1 and (alone := [row["host"] for row in rows if not row["cluster"]]):
        yield f"no VM leaves or enters the hosts without a cluster: {listed(alone)}"


def _host(row: Row, name: str, repeated: bool) -> Host:
    """Parse a vHost row.

    A standalone host is its own cluster. An unreachable host is gray and has no usage.
    """
    place = (row["vi_sdk_server"], row["datacenter"]) if repeated else ()
    cluster = "/".join(filter(None, (*place, row["cluster"]))) if row["cluster"] else name
    cores, memory_mib = row.count("#_cores"), row.memory_mib("#_memory")
    silent = row["config_status"].lower() == "gray" and not re.search("[1-9]", row["memory_usage_%"])
    down = silent or not (cores and memory_mib)
    speed_mhz = row.count("speed") if row["speed"] else 0.0
    threads, maintenance = 2 if row.flag("ht_active") else 1, row.flag("in_maintenance_mode")
    return Host(
        name, cores * threads, memory_mib, cluster, row["datacenter"], down, maintenance, speed_mhz, threads
    )


def _guest(row: Row, host: Host | None, found: Inventory) -> Guest | None:
    for column, what in (("template", "templates"), ("srm_placeholder", "placeholders of SRM")):
        if row.flag(column):
            found.left_out[what] += 1
            return None
    state = _STATES.get(re.sub(r"[\s_-]", "", row["powerstate"].lower()))
    if state is None:
        hint = "there are poweredOn, poweredOff and suspended"
        raise row.wrong("powerstate", f"{row['powerstate']!r} is no state", hint)
    if host is None and state is VmState.READY:
        found.left_out[f"VMs that are off, on hosts that {HOSTS} lacks"] += 1
        return None
    if not row["host"]:
        found.left_out["VMs that run and name no host, for which no capacity is reserved"] += 1
        found.uncounted.append(row["vm"])
        return None
    if host is None:
        hint = f"export both sheets at one time; hosts are {listed([host.name for host in found.hosts])}"
        raise row.wrong("host", f"{row['vm']} runs on {row['host']!r}, which {HOSTS} lacks", hint)
    if is_agent(row):
        found.left_out["agent VMs such as vCLS, which stay with their host and keep their memory there"] += 1
        if state is VmState.RUNNING:
            host.memory_mib = max(host.memory_mib - row.memory_mib("memory"), 0)
        return None
    return Guest(row.text("vm"), row["vm_id"], host.name, row.count("cpus"), row.memory_mib("memory"), state)

"""Measures the resources that a stock server uses, and compares two samples."""

from __future__ import annotations

import json
import os
import re
from collections import Counter, defaultdict
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from machines import Machine
from soak_sites import SITES

from lucos.actors.real.etcd.registry import RECEIPT, RECORD
from lucos.cluster.etcd.defragmentation import SPARE_BYTES_MAX
from lucos.control import event_log, journal
from lucos.disks.store.background_fetch import GARBAGE_BYTES
from lucos.environments.backups.former_names import FORMER_NAMES, FORMER_NAMES_MAX
from lucos.environments.backups.inheritance import HERITAGES, HERITAGES_MAX
from lucos.images.blobs.tree import LEAF_BYTES
from lucos.images.blobs.versions import NODES_CACHED
from lucos.images.stores import packindex
from lucos.volumes.records import VOLUMES
from support.history.server_records import read_etcd
from support.history.stock_servers import VMS

GROWTH_MAX = 0.10
SERVICES = ("luc-agent", "luc-disks", "luc-registry", "libvirtd")
FOLDERS = ("var/lib/luc", "var/lib/libvirt", "etc/luc", "etc/libvirt", "run/luc", "tmp", "var/tmp")
LIBVIRTD_THREADS = 18 + 20  # its other threads with one VM, and max_workers
LIBVIRTD_ARENAS = min(8 * (os.cpu_count() or 1), LIBVIRTD_THREADS)  # glibc's limit
LOGS = {
    "operation records": RECORD + journal.OPERATION_RECORDS.prefix,
    "rename records": RECORD + FORMER_NAMES.prefix,
    "backup ancestry records": RECORD + HERITAGES.prefix,
    "etcd's log KiB": r"/etcd/.*/wal/",
    "etcd's database KiB": r"/etcd/.*/snap/",
    "event and audit logs KiB": r"/(events|audit)[^/]*$",
    "console logs KiB": r"/console/",
    "chunk cache KiB": r"/luc/fetched/(chunks|packs)/",
    "pack index's log KiB": r"/luc/images/packs/index\.db-wal$",
}
BOUNDS = {
    "operation records": journal.KEPT_MAX + 8 * journal.PRUNE_EVERY,
    "rename records": FORMER_NAMES_MAX,
    "backup ancestry records": HERITAGES_MAX,
    "tombstones": len(VMS) + 1,  # one for each name of a VM that has left the site
    "etcd's log KiB": 7 * 64_000,  # five segments, one that awaits its purge, and the next
    "etcd's database KiB": SPARE_BYTES_MAX >> 10,  # it has up to two hours of revisions
    "luc-registry memory KiB": 192 << 10,  # their index, and the last 10,000 writes
    "luc-registry threads": 16 + 2 * (os.cpu_count() or 1),  # Go ends none
    "event and audit logs KiB": 2 * event_log.FILE_BYTES_MAX >> 10,
    "console logs KiB": 8 << 10,
    "chunk cache KiB": GARBAGE_BYTES >> 10,
    "pack index's log KiB": packindex.RESERVE_BYTES >> 10,  # its journal_size_limit
    "libvirtd threads": LIBVIRTD_THREADS,
    "libvirtd memory KiB": (20 + LIBVIRTD_ARENAS) << 10,  # each arena keeps 1 MiB free after a VM's start
}
"""Logs, caches and pools fill up by design, for longer than ten minutes. They have these limits instead."""

Usage = defaultdict[str, Counter[str]]
"""By resource, the amounts of its parts."""
Sample = dict[tuple[str, str], Counter[str]]
"""The same by host and resource."""


def invocations(machine: Machine) -> dict[str, str]:
    """By service, an id that changes with each start."""
    return {it: machine.sh(f"systemctl show --value -p InvocationID {it}") for it in SERVICES}


def measure(machine: Machine) -> Sample:
    usage: Usage = defaultdict(Counter)
    root = Path(f"/proc/{machine.init}/root")
    sockets = _sockets(machine)
    for pid, service in re.findall(r"(\d+) (\S+)\.service", machine.sh("ps -eo pid,unit:80")):
        if service in SERVICES:
            with suppress(FileNotFoundError, ProcessLookupError):
                _add_process(usage, service, root / "proc" / pid, sockets)
    _add_registry(usage, machine)
    _add_network(usage, machine)
    _add_files(usage, root)
    return {(machine.name, resource): parts for resource, parts in sorted(usage.items())}


def _sockets(machine: Machine) -> dict[tuple[str, str], str]:
    """By pid and descriptor, each socket's state and addresses, without inodes and ephemeral ports."""
    return {
        user: re.sub(r" \d+(?= )|(?<=:)\d{5}\b", "", " ".join(line.split())).partition(" users:")[0]
        for line in machine.sh("ss -Hanptux").splitlines()
        for user in re.findall(r"pid=(\d+),fd=(\d+)", line)
    }


def _add_process(usage: Usage, service: str, process: Path, sockets: dict[tuple[str, str], str]) -> None:
    """Memory is anonymous memory, as the kernel drops the pages of files when it likes."""
    module = re.findall(r"\0-m\0([\w.]+)", (process / "cmdline").read_text())
    name = " ".join([f"pid {process.name}", (process / "comm").read_text().strip(), *module])
    for size in re.findall(r"(?:Pss_Anon|Pss_Shmem|SwapPss): +(\d+)", (process / "smaps_rollup").read_text()):
        usage[f"{service} memory KiB"][name] += int(size)
    for thread in (process / "task").iterdir():
        call = "?"
        with suppress(OSError):
            call = (thread / "wchan").read_text()
        usage[f"{service} threads"][f"{name}: in {call}"] += 1
    for descriptor in (process / "fd").iterdir():
        with suppress(FileNotFoundError):
            file = re.sub(r":\[\d+]", "", os.readlink(descriptor))
            file = sockets.get((process.name, descriptor.name), file)
            usage[f"{service} descriptors"][f"{name}: {file}"] += 1


def _add_registry(usage: Usage, machine: Machine) -> None:
    for key, found in read_etcd(machine, "luc/").items():
        if key.startswith(RECORD + VOLUMES.prefix) and b'"given":true' in found.value:
            usage["tombstones"][key] += 1
        elif not (key.startswith(RECEIPT) and found.lease):  # etcd deletes those after a minute
            usage[_log_of(key) or "registry keys"][key] += 1


def _log_of(name: str) -> str:
    return next((log for log, pattern in LOGS.items() if re.search(pattern, name)), "")


def _add_network(usage: Usage, machine: Machine) -> None:
    for entry in json.loads(machine.sh("nft -j list ruleset"))["nftables"]:
        ((kind, it),) = entry.items()
        elements = () if "timeout" in it.get("flags", ()) else it.get("elem", ())
        name = f"{kind} {it.get('table', '')} {it.get('chain', it.get('name'))}"
        usage["nftables rules"][name] += 1 + len(elements)
    usage["network devices"].update(it["ifname"] for it in json.loads(machine.sh("ip -j link")))
    usage["routes"].update(machine.sh("ip rule; ip -4 route show table all").splitlines())


def _add_files(usage: Usage, root: Path) -> None:
    for folder, _, names in (found for top in FOLDERS for found in os.walk(root / top)):
        for path in (Path(folder, name) for name in (".", *names)):
            name = str(path.relative_to(root))
            with suppress(FileNotFoundError):
                usage[_log_of(name) or "disk KiB"][name] += path.lstat().st_blocks // 2


def lowest(samples: list[Sample]) -> Sample:
    """Periodic work comes and goes, whereas a leak is in every sample."""
    return {key: min((it.get(key, Counter()) for it in samples), key=Counter.total) for key in samples[-1]}


def _limit(baseline: Sample, host: str, resource: str) -> float:
    limit = baseline.get((host, resource), Counter()).total() * (1 + GROWTH_MAX)
    if resource == "luc-disks memory KiB":
        limit += NODES_CACHED * LEAF_BYTES >> 10
    elif resource == "disk KiB":  # a repair copies an absent host's chunks, and these copies stay
        (site,) = (hosts for hosts in SITES.values() if host in hosts)
        limit += max(_stored_kib(baseline, it) for it in site) - _stored_kib(baseline, host)
    return BOUNDS.get(resource, limit)


def _stored_kib(sample: Sample, host: str) -> int:
    files = sample.get((host, "disk KiB"), Counter())
    return sum(size for name, size in files.items() if re.search(r"/luc/images/packs/\w+\.pack$", name))


def leaks(baseline: Sample, sample: Sample) -> Iterator[str]:
    for (host, resource), parts in sample.items():
        before = baseline.get((host, resource), Counter())
        if parts.total() > _limit(baseline, host, resource):
            lines = [f"{host}: {resource} grew from {before.total()} to {parts.total()}"]
            for name, _ in (*(parts - before).most_common(30), *(before - parts).most_common(30)):
                lines.append(f"{before[name]:9} ->{parts[name]:9}  {name}")
            yield "\n".join(lines)


def table(baseline: Sample, series: dict[str, Sample]) -> str:
    """A column for each sample, and the growth up to the last."""
    *_, last = series.values()
    lines = [f"{'':30}{''.join(f'{title:>9}' for title in series)}   growth"]
    for host, resource in last:
        before, *totals = (it.get((host, resource), Counter()).total() for it in (baseline, *series.values()))
        growth = f"of {BOUNDS[resource]}" if resource in BOUNDS else f"{totals[-1] / max(before, 1) - 1:+.1%}"
        lines.append(f"{host} {resource:27}{''.join(f'{it:9}' for it in totals)} {growth:>8}")
    return "\n".join(lines)

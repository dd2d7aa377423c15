"""Proxmox VE: the nodes and guests in what `pvesh get PATH --output-format json` prints.

The lists of several paths may stand in one file after each other, or in files of one folder.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence
from math import ceil
from shlex import quote
from typing import Any

from lucos.common.errors import InputError
from lucos.common.plain import amount, listed, one_line
from lucos.model import Boot, Migrate, Plan, Shutdown, VmState
from lucos.placement.exports.inventory import GUESTS_MAX, HOSTS_MAX, Exported, Guest, Host, Inventory
from lucos.placement.exports.proxmox_entries import (
    CONFIGS,
    EXPORT,
    Config,
    Entries,
    Pool,
    Replication,
    Resource,
    Storage,
    entries_in,
    words,
)
from lucos.placement.exports.proxmox_ha import HaConfig
from lucos.placement.exports.proxmox_storage import add_storage

__all__ = ["BYTES_MAX", "commands", "entries_in", "read_proxmox"]

BYTES_MAX = 64 * 2**20
_MIB = 2**20
_STATES = {"running": VmState.RUNNING, "paused": VmState.PAUSED, "suspended": VmState.PAUSED}
_OFF = ("stopped", "shutdown")
_IRRELEVANT = ("sdn", "network")
_UNCHECKED = ("whether shared storage outlives the loss", "votes other than one for each node, and networks")
# The memory that a node may use besides its guests: a share for itself, and more for ZFS's cache and Ceph.
_OWN_MIN_BYTES, _OWN_SHARE, _STORAGE_SHARES = 8 * 2**30, 0.25, {"zfspool": 0.5, "rbd": 0.25}


def commands(problem: Exported, plan: Plan) -> list[str]:
    """The pvesh commands for a plan, to run on any host in a capacity-safe order. Empty for other exports."""
    lines, where = [], {name: vm.node for name, vm in problem.cluster.vms.items()}
    ha, maintained, moved = problem.ha, dict[str, None](), dict[str, str]()
    for step in sorted(plan.actions, key=lambda step: (step.start_s, step.number)) if problem.proxmox else ():
        action = step.action
        if not action.vm:
            continue
        kind, number = problem.proxmox[action.vm]
        home, text = where[action.vm], []
        path = f"/nodes/{home}/{kind}/{number}"
        group, wish = ha.together.get(action.vm, ""), ha.preferences.get(action.vm)
        best = wish.best(ha.closed) if wish and wish.failback else ()
        if isinstance(action, Migrate) and group and moved.get(group) == action.destination:
            text = [f"# HA takes {number} along to {action.destination} ({group})"]
        elif isinstance(action, Migrate) and best and action.destination not in best:
            maintained |= dict.fromkeys(sorted(best, key=lambda node: node == home))
            text = [f"# HA keeps {number} on {listed(best)} until the maintenance below, then selects a node"]
        elif (
            isinstance(action, Migrate)
            and action.vm in ha.managed
            and (home in ha.closed or (best and home not in best))
        ):
            text = [f"# HA moves {number} off {home} by itself, perhaps not to {action.destination}"]
        elif isinstance(action, Migrate):
            how = (
                "--restart 1  # a container stops to move"
                if kind == "lxc"
                else "--online 1 --with-local-disks 1"
            )
            text = [f"pvesh create {quote(f'{path}/migrate')} --target {quote(action.destination)} {how}"]
        elif isinstance(action, Boot) and home:
            migrate = f"pvesh create {quote(f'{path}/migrate')} --target {quote(action.node)}"
            text = [] if home == action.node else [migrate]
            text.append(f"pvesh create {quote(f'/nodes/{action.node}/{kind}/{number}/status/start')}")
            where[action.vm] = action.node
        elif isinstance(action, Boot):
            text = [f"# {number} was on a node that is down: HA restarts it, or recover it on {action.node}"]
        elif isinstance(action, Shutdown):
            text = [f"pvesh create {quote(f'{path}/status/shutdown')}"]
        if isinstance(action, Migrate):
            where[action.vm] = moved[group] = action.destination
        lines += text or [f"# by hand: {type(action).__name__.lower()} {number}"]
    lines += [f"ha-manager crm-command node-maintenance enable {quote(node)}" for node in maintained]
    return [one_line(line) for line in lines]


def read_proxmox(entries: Sequence[dict[str, Any]]) -> Inventory:
    """Build an inventory from pvesh entries. Raises `InputError` that names the invalid entry."""
    found = Inventory("Proxmox VE", quorum=True, unchecked=[*_UNCHECKED])
    lists = Entries(entries, found.not_understood)
    nodes = lists.take("node", Resource)
    guests = [*lists.take("qemu", Resource), *lists.take("lxc", Resource)]
    if not nodes:
        raise InputError("the export has no nodes", hint=f"save {EXPORT}, without --type")
    if len(nodes) > HOSTS_MAX or len(guests) > GUESTS_MAX:
        raise InputError(f"too large: an export may have {HOSTS_MAX:,} hosts and {GUESTS_MAX:,} guests")
    for what, keys in (("node", [n.node for n in nodes]), ("guest", [str(g.vmid) for g in guests])):
        if len(set(keys)) < len(keys):
            seen: dict[str, int] = {}
            twice = next(key for at, key in enumerate(keys) if seen.setdefault(key, at) != at)
            raise InputError(f"the {what} {twice} is there twice", hint="give one export of one cluster")
    hosts = {node.node: _host(node, len({n.host_arch for n in nodes}) > 1) for node in nodes}
    found.hosts = list(hosts.values())
    if silent := [node.node for node in nodes if node.status == "unknown"]:
        found.notes.append(
            f"nodes whose status is unknown count as down, but their guests may run: {listed(silent)};"
            " see to pvestatd there, and export again"
        )
    ha = HaConfig(lists)
    kept = [(made, guest) for guest in guests if (made := _guest(guest, hosts, ha, found))]
    found.guests = [made for made, _ in kept]
    found.disambiguate_names()
    found.pin((made.name for made, guest in kept if guest.lock and made.state is not VmState.READY), "locked")
    if paused := [made.name for made in found.guests if made.state is VmState.PAUSED]:
        found.notes.append(
            f"paused, and so not moved until you resume them and export again: {listed(paused)}"
        )
    if unlimited := [made.name for made, guest in kept if _unlimited(guest, hosts)]:
        found.notes.append(f"containers without a core limit count the CPUs in use: {listed(unlimited)}")
    _check_nodes(nodes, found)
    ha.add_to(found, {str(guest.vmid): guest.hastate for guest in guests})
    storages, configs = lists.take("storage", Storage), lists.take("config", Config)
    add_storage(
        found, storages, configs, lists.take("jobnum", Replication) if "replication" in lists.parts else None
    )
    described = {str(line.vmid) for line in configs}
    _check_disk_lines(described, found)
    named = ha.vmids() | described
    if absent := sorted(named - {str(guest.vmid) for guest in guests}):
        found.gaps.append(f"the list of guests lacks {listed(absent)}, which the rest names: save {EXPORT}")
    found.gaps += _pool_gaps(lists.take("pool", Pool), guests)
    vague = {guest.node for guest in guests if str(guest.vmid) not in described}
    found.gaps += _memory_gaps([n for n in nodes if n.node in vague or not configs], guests, storages)
    for kind in sorted(lists.kinds.keys() - _IRRELEVANT):
        found.not_understood[f"entries of type {kind}"] = None
    return found


def _check_disk_lines(described: set[str], found: Inventory) -> None:
    if not (lacking := [guest for guest in found.running() if guest.key not in described]):
        return
    if described:
        names, nodes = [guest.name for guest in lacking], sorted({guest.host for guest in lacking})
        found.notes.append(
            f"the disk lines lack {listed(names)} on {listed(nodes)}, so plans may ignore their storage"
            f" and devices: add {CONFIGS}"
        )
        found.doubt(names, f"the disks and devices are not known: add {CONFIGS}")
    else:
        found.notes.append(f"no disk lines, so plans may ignore storage and devices: add {CONFIGS}")
        found.unchecked.append(f"passed-through devices and mounted images: add {CONFIGS}")


def _check_nodes(nodes: list[Resource], found: Inventory) -> None:
    for node in nodes:
        if node.status not in (None, "online", "offline", "unknown"):
            found.not_understood[f"the node status {node.status}, which counts as down"] = None
        if node.status == "online" and node.hastate not in ("", "online", "maintenance"):
            found.gaps.append(f"{node.node} is online, but {node.hastate} for HA: export again later")


def _pool_gaps(pools: list[Pool], guests: list[Resource]) -> Iterator[str]:
    """A pool's total includes the guests that the exporting user may not see."""
    seen = dict.fromkeys((str(pool.pool) for pool in pools), 0.0)
    for guest in guests:
        seen[str(guest.pool)] = seen.get(str(guest.pool), 0.0) + guest.maxmem
    for pool in pools:
        if (more := pool.maxmem - seen[str(pool.pool)]) > _MIB:
            yield f"the pool {pool.pool} has {amount(more)} of memory more than its guests: save {EXPORT}"


def _memory_gaps(nodes: list[Resource], guests: list[Resource], storages: list[Storage]) -> Iterator[str]:
    seen, kinds = Counter[str](), {(each.node, each.plugintype) for each in storages}
    for guest in guests:
        if guest.status not in _OFF:
            seen[guest.node] += ceil(max(guest.maxmem, min(guest.memhost, 2.0**60)))
    for node in nodes:
        share = _OWN_SHARE + sum(more for kind, more in _STORAGE_SHARES.items() if (node.node, kind) in kinds)
        if node.mem - seen[node.node] > max(_OWN_MIN_BYTES, share * node.maxmem):
            yield (
                f"{node.node} uses {amount(node.mem)} of memory, its guests {amount(seen[node.node])}:"
                f" export as root, and add {CONFIGS}"
            )


def _unlimited(guest: Resource, hosts: dict[str, Host]) -> bool:
    """A container without a core limit reports all CPUs of its node."""
    return guest.type == "lxc" and 1 < guest.maxcpu == hosts[guest.node].cpus


def _host(node: Resource, mixed: bool) -> Host:
    """Guests do not move between architectures. Old versions give a node no status, only an uptime."""
    down = node.status != "online" if node.status else not node.uptime
    if not down and not (node.maxcpu and node.maxmem):
        hint = f"it takes the right Sys.Audit to see them: save {EXPORT}"
        raise InputError(f"the node {node.node} is online, and has no maxcpu or maxmem", hint=hint)
    cluster = node.host_arch if mixed else ""
    return Host(
        node.node,
        node.maxcpu,
        node.maxmem / _MIB,
        cluster,
        down=down,
        maintenance=node.hastate == "maintenance",
    )


def _guest(guest: Resource, hosts: dict[str, Host], ha: HaConfig, found: Inventory) -> Guest | None:
    if guest.template:
        found.left_out["templates"] += 1
        return None
    name = f"{guest.type}/{guest.vmid}"
    if guest.node not in hosts:
        raise InputError(
            f"{name} is on {guest.node}, which the export lacks", hint=f"nodes are {listed(hosts)}"
        )
    unknown = guest.status in (None, "unknown")
    # Other states are QEMU's own, such as io-error and prelaunch: the guest has its memory.
    state = VmState.READY if guest.status in _OFF else _STATES.get(guest.status or "", VmState.PAUSED)
    if guest.status not in (None, "unknown", *_OFF, *_STATES):
        found.not_understood[f"the guest status {guest.status}, which counts as paused"] = None
    if unknown:
        state = VmState.RUNNING if ha.should_run(guest) else VmState.READY
    if state is not VmState.READY and not (guest.maxcpu and guest.maxmem):
        if not (unknown or hosts[guest.node].down):
            raise InputError(f"{name} is {guest.status}, and has no maxcpu or maxmem", hint=f"save {EXPORT}")
        found.left_out[
            f"guests of {guest.node} whose size is not known, and for which no capacity is reserved"
        ] += 1
        found.uncounted.append(name)
        return None
    sets = [f"tag.{tag}" for tag in words(str(guest.tags))] + ([f"pool.{guest.pool}"] if guest.pool else [])
    sets.append(f"type.{guest.type}")
    called = str(guest.name or f"vm{guest.vmid}")
    cpus = guest.maxcpu
    if _unlimited(guest, hosts):
        cpus = max(1, ceil(min(guest.cpu, 1) * cpus)) if guest.cpu > 0 else 1
    return Guest(
        called, str(guest.vmid), guest.node, cpus, guest.maxmem / _MIB, state, guest.type, tuple(sets)
    )

"""Proxmox VE: what `pvesh get PATH --output-format json` prints, and the commands that carry out a plan.

The paths are /cluster/resources and, for HA, /cluster/ha/rules or /cluster/ha/groups with
/cluster/ha/resources. Their lists may stand in one file after each other, or in files of one folder.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterator, Sequence
from shlex import quote
from typing import Annotated, Any, TypeVar

import msgspec

from lucos.common.errors import InputError
from lucos.common.plain import listed, one_line
from lucos.model import Boot, Constraint, Migrate, Plan, Shutdown, VmState
from lucos.placement.exports.inventory import (
    GUESTS_MAX,
    HOSTS_MAX,
    Exported,
    Guest,
    Host,
    Inventory,
    LocalDisks,
    Risks,
)

BYTES_MAX = 64 * 2**20
_MIB = 2**20
_EXPORT = "pvesh get /cluster/resources --output-format json, as root"
_STATES = {"running": VmState.RUNNING, "paused": VmState.PAUSED, "suspended": VmState.PAUSED}
_OFF = ("stopped", "shutdown")
# The HA states in which a guest should be running.
_HA_RUNS = ("started", "fence", "recovery", "migrate", "relocate", "freeze", "request_start")
_OTHERS = ("storage", "pool", "sdn", "network")
_UNCHECKED = (
    "whether each guest has all its disks on shared storage, and whether that outlives the loss",
    "whether guests are under HA, without which you restart them by hand",
    "votes other than one for each node, networks and passed-through devices",
)
_SPACE = re.compile(r"\s*")

T = TypeVar("T")
_Size = Annotated[float, msgspec.Meta(ge=0, le=2.0**60)]


class _Resource(msgspec.Struct):
    type: str
    node: str
    vmid: int = 0
    name: str | int | None = None
    status: str | None = None
    template: int | bool = 0
    maxcpu: _Size = 0
    maxmem: _Size = 0
    uptime: float = 0
    hastate: str = ""
    lock: str = ""
    pool: str | int = ""
    tags: str | int = ""
    host_arch: str = msgspec.field(default="x86_64", name="host-arch")


class _Storage(msgspec.Struct):
    node: str = ""
    shared: int | bool | None = None
    content: str = "images"
    plugintype: str = ""


class _HaRule(msgspec.Struct):
    rule: str
    type: str
    resources: str
    nodes: str = ""
    affinity: str = ""
    strict: int | bool = 0
    disable: int | bool = 0
    errors: Any = None


class _HaGroup(msgspec.Struct):
    group: str
    nodes: str
    restricted: int | bool = 0


def entries_in(text: str) -> list[dict[str, Any]]:
    """The objects of all lists in a text. The HTTP API has each list under `data`."""
    decoder, found, at = json.JSONDecoder(), [], 0
    while (space := _SPACE.match(text, at)) and space.end() < len(text):
        try:
            value, at = decoder.raw_decode(text, space.end())
        except json.JSONDecodeError as error:
            raise InputError(f"line {error.lineno}: not JSON: {error.msg}", hint=f"save {_EXPORT}") from None
        except (RecursionError, ValueError):
            raise InputError("nested too deeply, or a number is too long") from None
        value = value.get("data") if isinstance(value, dict) else value
        if not isinstance(value, list) or not all(isinstance(entry, dict) for entry in value):
            raise InputError("this is no list of Proxmox VE", hint=f"save {_EXPORT}")
        found += value
    return found


def read_proxmox(entries: Sequence[dict[str, Any]]) -> Inventory:
    """Build an inventory from pvesh entries. Raises `InputError` that names the invalid entry."""
    found, kinds = Inventory("Proxmox VE"), dict[str, list[dict[str, Any]]]()
    for entry in entries:
        kind = next((key for key in ("rule", "sid", "group") if key in entry), str(entry.get("type")))
        kinds.setdefault(kind, []).append(entry)
    nodes = [_typed(entry, _Resource) for entry in kinds.pop("node", ())]
    guests = [_typed(entry, _Resource) for kind in ("qemu", "lxc") for entry in kinds.pop(kind, ())]
    if not nodes:
        raise InputError("the export has no nodes", hint=f"save {_EXPORT}, without --type")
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
    pinned = [(made, guest) for guest in guests if (made := _guest(guest, hosts, found))]
    found.guests = [made for made, _ in pinned]
    found.disambiguate_names()
    if locked := tuple(made.name for made, guest in pinned if guest.lock and made.state is not VmState.READY):
        found.rules.append(Constraint("root", locked, label="locked"))
        found.notes.append(f"locked, and so not moved: {listed(locked)}")
    if paused := [made.name for made in found.guests if made.state is VmState.PAUSED]:
        found.notes.append(
            f"paused, and so not moved until you resume them and export again: {listed(paused)}"
        )
    rules = [_typed(entry, _HaRule) for entry in kinds.pop("rule", ())]
    rules += _of_groups(
        [_typed(entry, _HaGroup) for entry in kinds.pop("group", ())], kinds.pop("sid", []), found
    )
    _add_rules(rules, found)
    if not rules and any(guest.hastate for guest in guests):
        found.notes.append("guests are under HA, and no HA rules were given: the manual says how to add them")
    local = _local_disks([_typed(entry, _Storage) for entry in kinds.get("storage", ())], found.guests)
    found.risks = Risks(True, local, found.uncounted, _UNCHECKED)
    for kind in kinds.keys() - _OTHERS:
        found.left_out[f"entries of type {kind}"] = len(kinds[kind])
    return found


def _local_disks(storages: list[_Storage], guests: list[Guest]) -> dict[str, LocalDisks]:
    """The running guests of each host that, according to the export, has no shared disk storage."""
    for_disks = [each for each in storages if {"images", "rootdir"} & {*_listed(each.content)}]
    sharing = {each.node for each in for_disks if each.shared != 0}
    zfs = {each.node for each in for_disks if each.plugintype == "zfspool"}
    alone: dict[str, list[str]] = {each.node: [] for each in storages if each.node not in sharing}
    for guest in guests:
        if guest.host in alone and guest.state is not VmState.READY:
            alone[guest.host].append(guest.name)
    return {node: LocalDisks(tuple(names), node in zfs) for node, names in alone.items() if names}


def _typed(entry: dict[str, Any], kind: type[T]) -> T:
    try:
        return msgspec.convert({k: v for k, v in entry.items() if v is not None}, kind, strict=False)
    except msgspec.ValidationError as error:
        name = entry.get("id") or entry.get("rule") or entry.get("group") or "an entry"
        raise InputError(f"{name}: {error}", hint=f"save {_EXPORT}") from None


def _host(node: _Resource, mixed: bool) -> Host:
    """Guests do not move between architectures. Old versions give a node no status, only an uptime."""
    down = node.status != "online" if node.status else not node.uptime
    if not down and not (node.maxcpu and node.maxmem):
        hint = f"it takes the right Sys.Audit to see them: save {_EXPORT}"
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


def _guest(guest: _Resource, hosts: dict[str, Host], found: Inventory) -> Guest | None:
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
    if unknown:
        state = VmState.RUNNING if not guest.hastate or guest.hastate in _HA_RUNS else VmState.READY
    if state is not VmState.READY and not (guest.maxcpu and guest.maxmem):
        if not (unknown or hosts[guest.node].down):
            raise InputError(f"{name} is {guest.status}, and has no maxcpu or maxmem", hint=f"save {_EXPORT}")
        found.left_out[
            f"guests of {guest.node} whose size is not known, and for which no capacity is reserved"
        ] += 1
        found.uncounted.append(name)
        return None
    sets = [f"tag.{tag}" for tag in _listed(str(guest.tags))] + [f"pool.{guest.pool}"] * bool(guest.pool)
    sets.append(f"type.{guest.type}")
    called = str(guest.name or f"vm{guest.vmid}")
    return Guest(
        called, str(guest.vmid), guest.node, guest.maxcpu, guest.maxmem / _MIB, state, guest.type, tuple(sets)
    )


def _listed(text: str) -> list[str]:
    return re.findall(r"[^,;\s]+", text)


def _of_groups(
    groups: list[_HaGroup], resources: list[dict[str, Any]], found: Inventory
) -> Iterator[_HaRule]:
    """Convert HA groups to node-affinity rules, which replace them in Proxmox VE 9."""
    members: dict[str, list[str]] = {}
    for resource in resources:
        if resource.get("group"):
            members.setdefault(str(resource["group"]), []).append(str(resource["sid"]))
    if groups and not resources:
        raise InputError("the export has HA groups without their members", hint="add /cluster/ha/resources")
    for group in groups:
        if sids := members.pop(group.group, None):
            yield _HaRule(group.group, "node-affinity", ",".join(sids), group.nodes, strict=group.restricted)
    if members:
        found.notes.append(f"HA groups that the export lacks have no effect: {listed(members)}")


def _add_rules(rules: list[_HaRule], found: Inventory) -> None:
    names, hosts = {guest.key: guest.name for guest in found.guests}, {host.name for host in found.hosts}
    for rule in rules:
        keys = dict.fromkeys(sid.rpartition(":")[2] for sid in _listed(rule.resources))
        vms, label = tuple(names[key] for key in keys if key in names), f"HA rule {rule.rule}"
        ranks = {
            node: rank
            for node, _, rank in (each.partition(":") for each in _listed(rule.nodes))
            if node in hosts
        }
        if rule.disable or rule.errors or not vms:
            found.left_out["HA rules that are disabled, in conflict or without guests"] += 1
        elif rule.type == "resource-affinity" and rule.affinity in ("positive", "negative"):
            # Guests that belong together move one after the other.
            together = rule.affinity == "positive"
            found.rules.append(
                Constraint("gather" if together else "spread", vms, continuous=not together, label=label)
            )
        elif rule.type == "node-affinity" and ranks:
            found.rules.append(
                Constraint("fence", vms, tuple(ranks), label=label)
                if rule.strict
                else _soft_fence(vms, ranks, label)
            )
            if len({rank or "0" for rank in ranks.values()}) > 1:
                found.notes.append(f"{label}: the priorities of its nodes have no effect here")
        else:
            hint = "there are node-affinity, with known nodes, and resource-affinity, positive or negative"
            raise InputError(f"{label} of type {rule.type} cannot be read", hint=hint)


def _soft_fence(vms: tuple[str, ...], nodes: dict[str, str], label: str) -> Constraint:
    return Constraint("fence", vms, tuple(nodes), continuous=False, weight=1, label=label)


def commands(problem: Exported, plan: Plan) -> list[str]:
    """The pvesh commands for a plan, to run on any host in a capacity-safe order. Empty for other exports."""
    lines, where = [], {name: vm.node for name, vm in problem.cluster.vms.items()}
    for step in sorted(plan.actions, key=lambda step: (step.start_s, step.number)) if problem.proxmox else ():
        action = step.action
        if not action.vm:
            continue
        kind, number = problem.proxmox[action.vm]
        home, text = where[action.vm], []
        path = f"/nodes/{home}/{kind}/{number}"
        if isinstance(action, Migrate):
            how = (
                "--restart 1  # a container stops to move"
                if kind == "lxc"
                else "--online 1 --with-local-disks 1"
            )
            text = [f"pvesh create {quote(f'{path}/migrate')} --target {quote(action.destination)} {how}"]
            where[action.vm] = action.destination
        elif isinstance(action, Boot) and home:
            text = [f"pvesh create {quote(f'{path}/migrate')} --target {quote(action.node)}"] * (
                home != action.node
            )
            text.append(f"pvesh create {quote(f'/nodes/{action.node}/{kind}/{number}/status/start')}")
            where[action.vm] = action.node
        elif isinstance(action, Boot):
            text = [f"# {number} was on a node that is down: HA restarts it, or recover it on {action.node}"]
        elif isinstance(action, Shutdown):
            text = [f"pvesh create {quote(f'{path}/status/shutdown')}"]
        lines += text or [f"# by hand: {type(action).__name__.lower()} {number}"]
    return [one_line(line) for line in lines]

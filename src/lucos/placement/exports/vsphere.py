"""What vSphere lets VMs do: DRS rules, Fault Tolerance, agent VMs, vMotion and datastores."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Callable, Iterable, Sequence

from lucos.common.plain import listed
from lucos.model import Constraint, VmState
from lucos.placement.exports.inventory import Guest, Host, Inventory, fences
from lucos.placement.exports.rvtools_sheets import CLUSTERS, DATASTORES, DISKS, VMS, Row

Guests = Sequence[tuple[Guest, Row]]
_RULES = {"antiaffinity": "spread", "affinity": "gather"}
_AGENT = re.compile(r"vCLS(-[0-9a-f-]{36}| \(\d+\))?|NTNX-.+-CVM|Z-VRA-.+|stCtlVM-.+")
_FT_OFF, _FT_ON = ("", "notconfigured", "disabled"), ("enabled", "needsecondary", "starting", "running")
_BROKEN = ("orphaned", "inaccessible", "invalid")


def is_agent(row: Row) -> bool:
    """Whether a VM belongs to its host: vSphere or a storage product starts and stops it there."""
    return bool(_AGENT.fullmatch(row["vm"])) or row["resource_pool"].endswith("/ESX Agents")


def add_restrictions(
    found: Inventory, guests: Guests, hosts: Sequence[tuple[Host, Row]], clusters: Sequence[Row]
) -> None:
    by_name = {(row["name"], row["vi_sdk_server"]): row for row in clusters}
    settings = {
        host.name: cluster
        for host, row in hosts
        if (
            cluster := by_name.get((row["cluster"], row["vi_sdk_server"]))
            or by_name.get((row["cluster"], ""))
        )
    }
    automatic = {
        name
        for name, row in settings.items()
        if row.flag("drs_enabled") and row["drs_default_vm_behavior"].lower() == "fullyautomated"
    }
    _add_drs_rules(found, guests, automatic)
    running = [(guest, row) for guest, row in guests if guest.state is not VmState.READY]
    _add_fault_tolerance(found, running)
    odd: dict[str, list[str]] = {}
    for guest, row in running:
        if (state := row["connection_state"].lower()) not in ("", "connected", "disconnected"):
            odd.setdefault(state, []).append(guest.name)
    for state, names in odd.items():
        found.not_understood |= {} if state in _BROKEN else {f"the connection state {state}": None}
        found.pin(names, state)
        found.doubt(names, f"the connection state is {state}: repair that, and export again")
    for host, row in hosts:
        isolated = row.denies("vmotion_support") and not host.down and bool(row["cluster"])
        if isolated:
            found.pin((g.name for g, _ in running if g.host == host.name), f"on {host.name} without vMotion")
        if isolated or row.flag("in_quarantine_mode"):
            peers = {h.name for h, _ in hosts if h.cluster == host.cluster and h is not host and not h.down}
            if others := tuple(guest.name for guest, _ in running if guest.host in peers):
                label = "no vMotion" if isolated else "quarantine mode"
                found.planning.append(Constraint("ban", others, (host.name,), label=label))
    manual = [
        guest.name
        for guest, row in running
        if row["ha_restart_priority"].lower() == "disabled"
        or (guest.host in settings and settings[guest.host].denies("ha_enabled"))
    ]
    if manual:
        found.unchecked.append(f"who restarts the VMs without vSphere HA: {listed(manual, 5)}")
    if not clusters:
        found.unchecked.append(f"whether vSphere HA is on: add the sheet {CLUSTERS}")


def _add_drs_rules(found: Inventory, guests: Guests, automatic: set[str]) -> None:
    """The sheets have each VM's rule types and names, but not a rule's hosts, nor whether it is enabled."""
    cluster_of = {host.name: host.cluster for host in found.hosts}
    members, unread = dict[tuple[str, str, str], dict[str, Guest]](), dict[str, None]()
    for guest, row in guests:
        kinds, names = (_parts(row[column]) for column in ("cluster_rule(s)", "cluster_rule_name(s)"))
        if len(kinds) == 1 < len(names):
            names = [row["cluster_rule_name(s)"]]
        if len(kinds) != len(names):
            kinds, names = [""], [f"those of {guest.name}"]
        for kind, name in zip(kinds, names, strict=True):
            if ours := _RULES.get(re.sub(r"[^a-z]", "", kind.lower())):
                members.setdefault((cluster_of[guest.host], ours, name), {})[guest.name] = guest
            else:
                unread[name] = None
                found.unruled[guest.name] = "a DRS rule cannot be read: state it with fence or ban in --rules"
    for (_, kind, name), vms in members.items():
        rule = Constraint(kind, tuple(vms), continuous=kind == "spread", label=f"DRS rule {name}")
        homes = [guest.host for guest in vms.values() if guest.state is not VmState.READY]
        broken = len(set(homes)) < len(homes) if kind == "spread" else len(set(homes)) > 1
        if broken and automatic.issuperset(homes):
            found.notes.append(f"DRS leaves its rule {name} broken, so plans take the rule as disabled")
            found.unruled |= dict.fromkeys(
                vms, f"the DRS rule {name} may be disabled: state what holds in --rules"
            )
        else:
            found.rules.append(rule)
    if unread:
        found.notes.append(f"DRS rules that cannot be read have no effect: {listed(unread, 5)}; use --rules")


def _add_fault_tolerance(found: Inventory, running: Guests) -> None:
    """A primary and its secondary never share a host."""
    pairs: dict[tuple[str, str], list[str]] = {}
    for guest, row in running:
        if (state := row["ft_state"].lower()) not in _FT_OFF:
            found.not_understood |= {} if state in _FT_ON else {f"the FT state {row['ft_state']}": None}
            name = re.sub(r"\s*\((primary|secondary)\)$", "", row["vm"])
            pairs.setdefault((name, row["vi_sdk_server"]), []).append(guest.name)
    found.rules += [
        Constraint("spread", tuple(vms), label="Fault Tolerance") for vms in pairs.values() if vms[1:]
    ]
    alone = [vms[0] for vms in pairs.values() if not vms[1:]]
    found.pin(alone, "fault tolerant without a known secondary")
    found.doubt(alone, f"{VMS} does not show the host of the Fault Tolerance secondary")


def add_datastores(
    found: Inventory,
    guests: Guests,
    datastores: Sequence[Row],
    disks: Iterable[Row],
    host_of: Callable[[str, str], Host | None],
) -> None:
    """Fence each VM to the hosts that mount its datastores. Plans have no Storage vMotion."""
    mounts: dict[tuple[str, str], frozenset[str]] = {}
    for row in datastores:
        hosts = frozenset(
            h.name for name in _parts(row["hosts"]) if (h := host_of(name, row["vi_sdk_server"]))
        )
        mounts |= {(row["name"], host): hosts for host in hosts if not row.denies("accessible")}
    paths: dict[tuple[str, str], set[str]] = {}
    counts = Counter[str]()
    for row in disks:
        counts[row["vm"]] += 1
        # Also without the host, as a VM may migrate while RVTools collects its sheets.
        for home in (row["host"].lower(), ""):
            paths.setdefault((row["vm"], home), set()).add(_datastore(row["path"]))
    mounted: dict[str, list[frozenset[str]]] = {}
    for (_, host), hosts in mounts.items():
        mounted.setdefault(host, []).append(hosts)
    reach, unknown = dict[str, tuple[str, frozenset[str]]](), []
    for guest, row in guests:
        if guest.state is VmState.READY:
            continue
        if counts and counts[row["vm"]] < row.total("disks"):
            found.doubt([guest.name], f"{DISKS} lacks disks that {VMS} counts: export all sheets at one time")
        more = paths.get((row["vm"], row["host"].lower())) or paths.get((row["vm"], ""), set())
        names = sorted({_datastore(row["path"]), *more} - {""})
        if not names or any((name, guest.host) not in mounts for name in names):
            why = f"the datastores are not known: add the sheet {DATASTORES}, and the column Path of {VMS}"
            found.doubt([guest.name], why)
            unknown.append(guest.name)
            continue
        nodes = frozenset.intersection(*(mounts[name, guest.host] for name in names))
        reach[guest.name] = f"datastore {listed(names)}", nodes
        if len(nodes) == 1:
            found.stuck[guest.name] = f"only {guest.host} mounts all of its datastores, {listed(names)}"
        elif not paths and not all(nodes <= hosts for hosts in mounted[guest.host]):
            why = f"disks may be on a datastore that fewer hosts mount: add the sheet {DISKS}"
            found.doubt([guest.name], why)
    if unknown:
        found.notes.append(
            f"plans assume that all hosts mount the unknown datastores of {listed(unknown, 3)}"
        )
    clusters, cluster_of = dict[str, list[Host]](), {host.name: host.cluster for host in found.hosts}
    members: dict[str, dict[str, tuple[str, frozenset[str]]]] = {}
    for each in found.hosts:
        clusters.setdefault(each.cluster, []).append(each)
    for guest, _ in guests:
        if guest.name in reach:
            members.setdefault(cluster_of[guest.host], {})[guest.name] = reach[guest.name]
    found.rules += [rule for name, own in members.items() for rule in fences(own, clusters[name])]


def _datastore(path: str) -> str:
    """The datastore of `[name] folder/file`."""
    return path[1:].partition("]")[0] if path.startswith("[") else ""


def _parts(text: str) -> list[str]:
    return [part.strip() for part in re.split(r"[,;\n]", text) if part.strip()]

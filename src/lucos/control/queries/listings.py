"""Turns a cluster survey into listing rows."""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from msgspec import UNSET
from msgspec.structs import replace

from lucos.api.answers import NodeRow, VeRow, VmRow
from lucos.control.power_states import HostPower
from lucos.control.queries.data_at_risk import ClusterRedundancy
from lucos.environments.machine_state import pending_in
from lucos.environments.messages import Surveyed
from lucos.environments.name_lookup import locations
from lucos.environments.workflows.boot_order import waits_in
from lucos.model import Detail, VeState, VirtualEnvironment, VmSpec, VmState
from lucos.model.ve.network import TCP, port_name
from lucos.model.vm.template import account_of
from lucos.overlay import Member
from lucos.resources.messages import VmView
from lucos.resources.repair_problem import holding

SSH_PORT = 22


def vm_rows(survey: Surveyed, ve: str = "", *, stopped: ClusterRedundancy | None = None) -> list[VmRow]:
    """Rows for all VMs, or for one VE. A registered VM that no host runs or expects is `lost`.

    Stopped VMs are included only with their health, from `stopped_redundancy`. Lost VMs then get theirs.
    """
    rows: dict[str, VmRow] = {}
    for record in survey.ves:
        # A VM is not stopped or deleted before its host has confirmed that.
        if record.state in (VeState.RUNNING, VeState.PAUSED, VeState.STOPPED, VeState.TERMINATED):
            rows.update({vm.id: _row(vm, "lost", "") for vm in record.vms if vm.id not in record.off})
        if stopped:
            rows.update({vm.id: _row(vm, "stopped", "") for vm in record.vms if vm.id in record.off})
    specs = {vm.id: vm for record in survey.ves for vm in record.vms}
    for vm, (node, state) in survey.away.items():
        if vm in rows:
            rows[vm] = _row(specs[vm], state, node)
    for node, snapshot in survey.snapshots.items():
        # A migrating VM may briefly appear on neither host. It is not lost.
        rows.update({vm: _row(specs[vm], "running", node) for vm in snapshot.incoming if vm in specs})
    for node, snapshot in survey.snapshots.items():
        rows.update({view.instance.spec.id: present_row(view, node) for view in snapshot.vms})
    rows |= {vm: replace(rows[vm], pending=changes) for vm, changes in pending_in(survey, ve).items()}
    if stopped:
        for row in [row for row in rows.values() if row.state == "stopped" and row.id in specs]:
            rows[row.id] = replace(row, at_risk=stopped.vm_risk(specs[row.id]))
        for row in [row for row in rows.values() if row.state == "lost"]:
            rows[row.id] = replace(row, at_risk=stopped.missing_copy(specs[row.id]))
    if waits := waits_in(survey):
        down = (row for row in rows.values() if row.ve in waits and row.state != "stopped")
        rows |= {row.id: replace(row, trouble=waits[row.ve]) for row in down}
    marked = {record.name: record for record in survey.ves if record.owner or record.tags}
    return [
        replace(row, owner=marked[row.ve].owner, tags=marked[row.ve].tags or ()) if row.ve in marked else row
        for _, row in sorted(rows.items())
        if ve in ("", row.ve)
    ]


def present_row(view: VmView, node: str) -> VmRow:
    spec = view.instance.spec
    state: str = view.instance.state
    trouble = view.trouble
    if view.disk_failed:
        state = VmState.PAUSED  # also while it retries
    elif trouble and state is VmState.RUNNING:
        state = "stuck"
    else:
        trouble = ""
    return replace(
        _row(spec, state, node),
        cpu_demand_pct=round(view.instance.demand.cpu_pct, 1),
        cpu_used_pct=round(view.cpu_used_pct, 1),
        workload="" if spec.adopted else view.workload,
        migrating_to=view.migrating_to,
        trouble=trouble,
        no_heartbeat=view.no_heartbeat,
        doing=view.doing,
        at_risk=view.at_risk,
        caveat=view.caveat,
    )


def _row(spec: VmSpec, state: str, node: str) -> VmRow:
    return VmRow(
        spec.id,
        spec.ve,
        state,
        node,
        spec.cpu,
        spec.memory_mib,
        0.0,
        0.0,
        f"{spec.adopted.name} (libvirt)" if spec.adopted else spec.image,
        spec.workload,
        address=address_of(spec),
        devices=dict(spec.devices or ()) or UNSET,
    )


def address_of(spec: VmSpec) -> str:
    """The address that people use: on a LAN if it has one, else in its VE's network."""
    on_lan = next(filter(None, map(spec.address_on, spec.links)), "")
    inside = spec.interface.addresses[:1] if spec.interface else ()
    return "".join([on_lan] if on_lan else inside).partition("/")[0]


def node_rows(
    survey: Surveyed, members: Iterable[Member], power: Mapping[str, HostPower] | None = None
) -> list[NodeRow]:
    """The rows of all hosts: those in the survey, and the asked agent's `members`."""
    known = {member.node: member for member in (*survey.members, *members)}
    for host, record in (off := {host: it for host, it in (power or {}).items() if it.boot}).items():
        known[host] = replace(known.get(host) or Member(host, "", 0, 0), site=record.node.site)
    rows = []
    for _, member in sorted(known.items()):
        snapshot = survey.snapshots.get(member.node)
        row = NodeRow(member.node, member.site, member.status, member.address)
        if member.witness:
            row = replace(row, witness=True)
        if left := sum(node == member.node for node, _ in survey.away.values()):
            row = replace(row, vms=left, violation="its agent is stopped")
        if member.node in off:
            row = replace(row, status=off[member.node].state.value, violation=off[member.node].error)
        if snapshot is not None:
            load = holding(snapshot.instances)
            row = replace(
                row,
                cpu_capacity_pct=snapshot.node.capacity.cpu_pct,
                cpu_demand_pct=round(load.cpu_pct, 1),
                memory_capacity_mib=snapshot.node.capacity.memory_mib,
                memory_used_mib=load.memory_mib,
                vms=len(snapshot.vms),
                draining=snapshot.node.draining,
                violation=snapshot.violation,
                partition=snapshot.partition,
                cpu_others_pct=round(snapshot.others.cpu_pct, 1),
                memory_others_mib=snapshot.others.memory_mib,
                conditions=snapshot.node.conditions or (),
                power=snapshot.power,
            )
        rows.append(row)
    return rows


def ssh_commands(ve: VirtualEnvironment, spec: VmSpec, host: str) -> list[str]:
    """The ways to a cloud guest: through the agents, its LANs, and published ports at the address `host`."""
    if spec.cloud_init is None:
        return []
    user = account_of(spec) or "USER"
    return [
        *([f"luc ssh {user}@{spec.id}"] if spec.interface else ()),
        *(f"ssh {user}@{address}" for address in map(spec.address_on, spec.links) if address),
        *(
            f"ssh -p {each.port} {user}@{each.address or host}"
            for each in ve.published
            if (each.vms, each.at, each.protocol) == ((spec.id,), SSH_PORT, TCP)
        ),
    ]


def ways_to(ve: VirtualEnvironment, host: str, vm: str = "") -> dict[str, Detail]:
    """The addresses and commands by which users reach a VE or one `vm`. `host` is this host's address."""
    at = f"[{host}]" if ":" in host else host
    mine = [entry for entry in ve.published if not vm or vm in entry.vms]
    ports = [
        f"{entry.address or at}:{port_name(entry.port, entry.protocol)} {entry.way}"
        + ("" if entry.address else ", the same at every host")
        for entry in mine
    ]
    facts: dict[str, Detail] = {}
    if ports:
        facts["published"] = ports
    logins = (ssh_commands(ve, spec, host) for spec in ve.vms if vm in ("", spec.id))
    if commands := next(filter(None, logins), None):
        facts["log in"] = commands[0]
        facts |= {"or log in": commands[1:]} if commands[1:] else {}
    allow = ve.network.allowed(vm) if ve.network and vm else None
    if allow is not None:
        facts["allowed"] = [*allow, "the cluster's hosts"]
    for spec in ve.vms:
        if spec.id == vm and spec.lan_allow is not None:
            facts["allowed on LANs"] = list(spec.lan_allow) or "nobody"
    return facts


def ve_rows(
    survey: Surveyed, used_bytes: Mapping[str, int] | None = None, backups_s: Mapping[str, float] = {}
) -> list[VeRow]:
    """`used_bytes` has the bytes that the disk of each stopped VM takes in the store."""
    where = locations(survey)
    views = (view for snapshot in survey.snapshots.values() for view in snapshot.vms)
    states = {view.instance.spec.id: view.instance.state for view in views if not view.trouble}
    return [
        VeRow(
            ve.name,
            "stopping" if ve.state is VeState.STOPPED and not ve.settled else ve.state,
            len(ve.vms),
            sum(states.get(vm.id) is VmState.RUNNING for vm in ve.vms),
            tuple(sorted({where[vm.id] for vm in ve.vms if vm.id in where})),
            sum((used_bytes or {}).get(vm, 0) for vm in ve.off) / 2**20,
            ve.owner,
            ve.tags or (),
            backups_s.get(ve.name, 0.0),
        )
        for ve in survey.ves
    ]

"""The columns of each kind of row, their units and colours."""

from __future__ import annotations

import time

from lucos.api.alerts import AlertRow, ReceiverRow
from lucos.api.answers import CheckpointRow, DiskRow, NodeRow, OperationRow, Outcome, VeRow, VjobRow, VmRow
from lucos.api.networks import NetworkStatus
from lucos.api.web import GroupRow, Identity, UserRow, role_name
from lucos.cli.output.render import Column
from lucos.common.plain import amount, lasted, listed
from lucos.model.migration_cost import LARGE_MIB

_STYLES = {
    "green": ("running", "alive", "up", "ok", "done"),
    "yellow": ("paused", "suspect", "waiting", "restoring", "stopping", "unconfirmed", "cut", "unknown"),
    "red": ("dead", "killed", "crashed", "failed", "stuck", "wake-failed"),
    "blue": ("sleeping", "asleep", "waking"),
    "dim": ("ready", "left", "stopped", "terminated"),
}
_STYLE_OF = {word: style for style, words in _STYLES.items() for word in words}


def state_word(state: str) -> str:
    """A state as tables name it; JSON and YAML keep the life cycle's own word."""
    return "suspended" if state == "sleeping" else state


def workload_word(workload: str) -> str:
    """A workload for display. Hides `idle`, the default of all VMs outside the lab."""
    return "" if workload == "idle" else workload


def state_style(state: str) -> str:
    """The colour of a state or status, "" for one without."""
    return _STYLE_OF.get(state, "")


def mib(amount: float) -> str:
    """An amount of memory: 96 MiB, 1.5 GiB."""
    if round(amount) < 1024:
        return f"{amount:.0f} MiB"
    value, unit = (amount / 1024, "GiB") if amount < 1024 * 1024 else (amount / 1024 / 1024, "TiB")
    return f"{value:.1f}".removesuffix(".0") + f" {unit}"


def size(amount_bytes: int) -> str:
    """An amount of data: 12 KiB, 1.5 GiB."""
    if amount_bytes < 1024 * 1024:
        return f"{-(-amount_bytes // 1024)} KiB"
    return mib(amount_bytes / 1024 / 1024)


def _scrub(row: DiskRow) -> str:
    return "; ".join(filter(None, (moment(row.scrubbed_s) if row.scrubbed_s else "", row.scrub or "")))


def _stays(row: DiskRow) -> str:
    if row.kept_for:
        return f"for {row.kept_for}"
    if row.expires_s is None:
        return "until its host is back" if row.state == "stranded" else "until deleted"
    return lasted(row.expires_s)


def moment(time_s: float) -> str:
    """A point in time, local: 2026-01-31 21:04."""
    return time.strftime("%Y-%m-%d %H:%M", time.localtime(time_s))


def seconds(amount: float) -> str:
    """A duration: 85 ms, 3.2 s, 2 min 5 s."""
    if amount < 1:
        return f"{amount * 1000:.0f} ms"
    return f"{amount:.1f} s" if amount < 60 else whole_seconds(amount)


def whole_seconds(amount: float) -> str:
    """A duration that may be long: 12 s, 2 min 5 s, 8 h 20 min."""
    minutes, left_s = divmod(round(amount), 60)
    if minutes >= 60:
        return f"{minutes // 60} h {minutes % 60} min"
    return f"{minutes} min {left_s} s" if minutes else f"{left_s} s"


def _left(amount_s: float) -> str:
    return f"in {whole_seconds(amount_s)}" if amount_s > 0 else "missed"


def _over(wanted: float, available: float) -> str:
    return "red" if wanted > available > 0 else ""


def _notes(row: NodeRow) -> list[str]:
    partition = row.partition and f"partition {row.partition}"
    draining = row.draining and "draining" not in row.violation and "draining"
    others = row.memory_others_mib and f"{mib(row.memory_others_mib)} used by others"
    role = "witness" if row.witness else ""
    return [
        note for note in (role, *map(str, row.conditions), draining, row.violation, partition, others) if note
    ]


def _transition(row: VmRow) -> str:
    if row.migrating_to:
        return f"migrating to {row.migrating_to}"
    # Preempted by other VEs; after a power cut it has no saved memory.
    if row.state == "sleeping" and row.trouble:
        return "waiting"
    return {"shutdown": "shutting down", "reboot": "rebooting"}.get(row.doing, "")


VM_COLUMNS = (
    Column("VM", lambda r: r.id, keep=True),
    Column(
        "STATE",
        lambda r: _transition(r) or state_word(r.state),
        lambda r: "cyan" if _transition(r) else state_style(r.state),
        keep=True,
    ),
    Column("HOST", lambda r: r.node or "-"),
    Column("ADDRESS", lambda r: r.address, keep=True),
    Column("CPUS", lambda r: str(r.cpu), right=True),
    Column("CPU USED", lambda r: f"{r.cpu_used_pct:.0f} %", right=True),
    Column(
        "WANTED",
        lambda r: f"{r.cpu_demand_pct:.0f} %",
        # A difference of a tenth of a core is within the sampling error.
        lambda r: _over(r.cpu_demand_pct, r.cpu_used_pct + 10),
        right=True,
    ),
    Column("MEMORY", lambda r: mib(r.memory_mib), right=True),
    Column("IMAGE", lambda r: r.image),
    Column("WORKLOAD", lambda r: workload_word(r.workload)),
    Column("TAGS", lambda r: ", ".join(r.tags)),
)

NODE_COLUMNS = (
    Column("HOST", lambda r: r.name, keep=True),
    Column("SITE", lambda r: r.site),
    Column("STATUS", lambda r: r.status, lambda r: state_style(r.status)),
    Column("ADDRESS", lambda r: r.address),
    Column("VMS", lambda r: str(r.vms), right=True),
    Column(
        "CPU WANTED",
        lambda r: f"{r.cpu_demand_pct:.0f} of {r.cpu_capacity_pct:.0f} %" if r.cpu_capacity_pct else "",
        lambda r: _over(r.cpu_demand_pct, r.cpu_capacity_pct),
        right=True,
    ),
    Column(
        "MEMORY",
        lambda r: (
            f"{mib(r.memory_used_mib)} of {mib(r.memory_capacity_mib)}" if r.memory_capacity_mib else ""
        ),
        lambda r: _over(r.memory_used_mib, r.memory_capacity_mib),
        right=True,
    ),
    Column("NOTES", lambda r: ", ".join(_notes(r)), lambda r: "red" if r.violation else "yellow"),
)

VE_COLUMNS = (
    Column("VE", lambda r: r.name, keep=True),
    Column("STATE", lambda r: state_word(r.state), lambda r: state_style(r.state)),
    Column("RUNNING", lambda r: f"{r.running} of {r.vms}", right=True),
    Column("DISKS", lambda r: size(round(r.disk_mib * 2**20)) if r.disk_mib else "", right=True),
    Column("HOSTS", lambda r: ", ".join(r.nodes)),
    Column("BACKUP", lambda r: f"{lasted(max(time.time() - r.backup_s, 0))} ago" if r.backup_s else ""),
    Column("OWNER", lambda r: r.owner),
    Column("TAGS", lambda r: ", ".join(r.tags)),
)

VJOB_COLUMNS = (
    Column("VJOB", lambda r: r.name, keep=True),
    Column("STATE", lambda r: state_word(r.state), lambda r: state_style(r.state), keep=True),
    Column("VMS", lambda r: str(r.vms), right=True),
    Column("PRIORITY", lambda r: str(r.priority or ""), right=True),
    Column("AGE", lambda r: whole_seconds(r.age_s), right=True),
    Column("RAN", lambda r: whole_seconds(r.ran_s) if r.ran_s else "", right=True),
    Column(
        "DEADLINE",
        lambda r: _left(r.deadline_s - r.age_s) if r.deadline_s else "",
        lambda r: "red" if r.age_s > r.deadline_s else "",
        right=True,
    ),
    Column("HOSTS, OR WHY NOT", lambda r: ": ".join(filter(None, (", ".join(r.nodes), r.why)))),
)


def _fetched(disk: str, replica: str) -> str:
    return disk if replica in ("", disk) else f"{disk}; replica {replica}".removeprefix("; ")


DISK_COLUMNS = (
    Column("DISK", lambda r: r.name, keep=True),
    Column("SIZE", lambda r: mib(r.size_mib) if r.size_mib else "", right=True),
    Column("VM", lambda r: r.vm or "-", keep=True),
    Column("HOST", lambda r: r.hosts[-1] if r.hosts else r.node),
    Column("POOL", lambda r: r.pool),
    Column("DATA", lambda r: r.safety, keep=True),
    Column("SCRUB", _scrub),
    Column("FETCHED", lambda r: _fetched(r.fetched, r.replica_fetched)),
    Column("IN STORE", lambda r: mib(r.room_mib) if r.kind == "data" else "", right=True),
    Column("IMAGE", lambda r: r.image),
    Column("ID", lambda r: r.id),
    Column("OWNER", lambda r: r.owner),
    Column("TAGS", lambda r: ", ".join(r.tags)),
)

TRASH_COLUMNS = (
    Column("ID", lambda r: r.id, keep=True),
    Column("WAS", lambda r: r.name, keep=True),
    Column("SIZE", lambda r: mib(r.size_mib) if r.size_mib else "", right=True),
    Column("WHY", lambda r: r.why),
    Column("DATA", lambda r: r.safety),
    Column("STAYS", _stays, keep=True),
)

CHECKPOINT_COLUMNS = (
    Column("VE", lambda r: r.ve, keep=True),
    Column("NUMBER", lambda r: str(r.number), right=True, keep=True),
    Column("AGE", lambda r: whole_seconds(time.time() - r.time_s), right=True, keep=True),
    Column("KEEPS", lambda r: "disks, memory" if r.memory else "disks"),
    Column("NOTE", lambda r: r.note),
    Column("IMAGES", lambda r: ", ".join(r.images.values())),
)

OUTCOME_COLUMNS = (
    Column("VM", lambda r: r.vm, keep=True),
    Column("RESULT", lambda r: "ok" if r.ok else "failed", lambda r: state_style("ok" if r.ok else "failed")),
    Column(
        "STATE",
        lambda r: "stopped" if r.state == "ready" else state_word(r.state),
        lambda r: state_style(r.state),
    ),
    Column("HOST", lambda r: r.node),
    Column("IMAGE", lambda r: r.image),
    Column("TOOK", lambda r: seconds(r.duration_s) if r.duration_s else "", right=True),
    Column("FROZEN", lambda r: seconds(r.downtime_ms / 1000) if r.downtime_ms else "", right=True),
    Column("WHY", lambda r: r.error or r.note),
)


def _operation_note(row: OperationRow) -> str:
    if row.error:
        return row.error.message.partition("\n")[0]
    return row.note or (f"{row.progress.subject} {row.progress.text}" if row.progress else "")


OPERATION_COLUMNS = (
    Column("ID", lambda r: r.id, keep=True),
    Column("OPERATION", lambda r: f"{r.op} {r.subject}".rstrip()),
    Column("STATE", lambda r: r.state, lambda r: state_style(r.state), keep=True),
    Column("BY", lambda r: r.caller),
    Column("HOST", lambda r: r.node),
    Column("STARTED", lambda r: moment(r.started_s), keep=True),
    Column("TOOK", lambda r: seconds(r.ended_s - r.started_s) if r.ended_s else "", right=True),
    Column("NOTE", _operation_note),
)

ALERT_COLUMNS = (
    Column(
        "STATE", lambda r: r.state, lambda r: {"firing": "red", "over": "dim"}.get(r.state, ""), keep=True
    ),
    Column("KIND", lambda r: r.kind, keep=True),
    Column("SINCE", lambda r: moment(r.since_s), keep=True),
    Column("WHAT", lambda r: r.text),
    Column("NEXT", lambda r: "" if r.over_s else r.fix),
)

RECEIVER_COLUMNS = (
    Column("RECEIVER", lambda r: r.name, keep=True),
    Column("BY", lambda r: r.way, keep=True),
    Column("TO", lambda r: r.where),
    Column("DEPUTIES", lambda r: r.deputies),
    Column("SKIPS", lambda r: ", ".join(r.skip)),
    Column("NOTE", lambda r: r.error, lambda _: "red"),
)

NETWORK_COLUMNS = (
    Column("NAME", lambda _: "network settings"),
    Column("SUBNET POOL", lambda row: ", ".join(row.pools)),
    Column("DENIED", lambda row: ", ".join(row.denied) or "nothing"),
    Column("ALLOWED", lambda row: ", ".join(row.allowed)),
    Column("PENDING", lambda row: f"{listed(row.pending)}: rules not loaded yet" if row.pending else ""),
)
USER_COLUMNS = (
    Column("NAME", lambda row: row.name),
    Column("ROLE", lambda row: role_name(row.role)),
    Column("TOKENS", lambda row: str(row.tokens)),
    Column("LOGIN", lambda row: row.login + ("+totp" if row.totp else "")),
    Column("SESSIONS", lambda row: str(row.sessions)),
)
IDENTITY_COLUMNS = (
    Column("NAME", lambda row: row.name),
    Column("ROLE", lambda row: role_name(*row.permissions)),
    Column("TOKEN", lambda row: row.token),
    Column("GROUPS", lambda row: ", ".join(row.groups or ())),
)
GROUP_COLUMNS = (
    Column("NAME", lambda row: row.name),
    Column("MEMBERS", lambda row: ", ".join(row.members)),
    Column("OIDC GROUPS", lambda row: ", ".join(row.oidc_groups)),
    Column("MEMBERS BY OIDC", lambda row: ", ".join(row.oidc_members)),
)
COLUMNS: dict[type, tuple[Column, ...]] = {
    VmRow: VM_COLUMNS,
    NodeRow: NODE_COLUMNS,
    VeRow: VE_COLUMNS,
    VjobRow: VJOB_COLUMNS,
    CheckpointRow: CHECKPOINT_COLUMNS,
    DiskRow: DISK_COLUMNS,
    Outcome: OUTCOME_COLUMNS,
    OperationRow: OPERATION_COLUMNS,
    AlertRow: ALERT_COLUMNS,
    NetworkStatus: NETWORK_COLUMNS,
    ReceiverRow: RECEIVER_COLUMNS,
    GroupRow: GROUP_COLUMNS,
    UserRow: USER_COLUMNS,
    Identity: IDENTITY_COLUMNS,
}


def disks_copied(disk_mib: dict[str, int], verb: str) -> list[str]:
    """A line that lists the disks that migrations copy, largest first. Empty below `LARGE_MIB` in total."""
    if (total_mib := sum(disk_mib.values())) < LARGE_MIB:
        return []
    each = (f"{vm} {amount(disk_mib[vm] << 20)}" for vm in sorted(disk_mib, key=lambda vm: -disk_mib[vm]))
    return [f"{verb} about {amount(total_mib << 20)} of disks: {listed(each)}"]

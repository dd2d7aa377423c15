"""Derives the state of each vjob from the hosts' snapshots and the registry. Pure."""

from __future__ import annotations

from collections.abc import Collection, Container, Iterable, Mapping
from math import inf

import msgspec
from msgspec.structs import replace

from lucos.model import Constraint, Instance, Node, Resources, VeState, Vjob, VmState
from lucos.placement.live import barred
from lucos.resources.messages import Snapshot
from lucos.resources.repair_problem import holding
from lucos.resources.schedulers.queue.packing import Need, Packing, with_counted, within
from lucos.resources.schedulers.queue.policy import Candidate
from lucos.resources.schedulers.queue.vjob import VjobRecord

# A guest that takes less than this (percent of a core) is idle: it is not worth keeping capacity for.
IDLE_PCT = 5.0


class VjobView(msgspec.Struct, frozen=True):
    """The observed state of a vjob: its existing VMs, the VMs still to boot, and its updated `record`.

    `held` says why the leader cannot act on the vjob now. The vjob has `ended` when all its VMs have.
    `bans` keep its VMs off the hosts that the cluster rules forbid to them.
    """

    record: VjobRecord
    present: dict[str, Instance]
    unbegun: tuple[str, ...]
    held: str = ""
    ended: bool = False
    bans: tuple[Constraint, ...] = ()

    @property
    def asleep(self) -> list[str]:
        return [vm for vm, i in self.present.items() if i.state is VmState.SLEEPING]

    @property
    def awake(self) -> list[str]:
        """VMs that hold resources."""
        return [vm for vm, i in self.present.items() if i.state is not VmState.SLEEPING]

    @property
    def whole(self) -> bool:
        """Its VMs are in the state that the record says."""
        if self.record.state is VeState.RUNNING:
            return not (self.asleep or self.unbegun)
        return not self.awake


class Survey:
    """All hosts that answered, and all vjobs.

    One survey can miss a migrating VM. So a VM counts as ended only if it is `missing` now and was `missed`
    by the previous survey too. `Head` describes `strays`.
    """

    def __init__(
        self,
        snapshots: Mapping[str, Snapshot],
        records: Iterable[VjobRecord],
        missed: set[str],
        strays: Mapping[str, Collection[str]],
    ) -> None:
        self.snapshots = snapshots
        self.nodes: dict[str, Node] = {name: snapshots[name].node for name in sorted(snapshots)}
        self._strays = strays
        # A host takes no VMs until its abandoned VMs are gone, because new VMs may have the same names.
        self.nodes |= {n: replace(node, draining=True) for n, node in self.nodes.items() if n in strays}
        bans = any(node.kept_terms.revision or node.conditions for node in self.nodes.values())
        self._ruled = self.nodes if bans else {}
        views = [(name, view) for name in self.nodes for view in snapshots[name].vms]
        self.views = {
            v.instance.spec.id: v for node, v in views if v.instance.spec.id not in strays.get(node, ())
        }
        self._where = {vm: view.instance for vm, view in self.views.items()}
        self._coming = {vm for snapshot in snapshots.values() for vm in snapshot.incoming}
        self.missing: set[str] = set()
        self.jobs = [self._view_of(record, missed) for record in records]

    def hold(self, names: Collection[str], why: str) -> None:
        """Leave these vjobs as they are in this round."""
        self.jobs = [replace(s, held=why) if s.record.vjob.name in names else s for s in self.jobs]

    def draining(self, job: VjobView) -> list[str]:
        """The draining hosts that have VMs of a vjob."""
        return sorted({i.node for i in job.present.values() if i.node and self.nodes[i.node].draining})

    @property
    def busy(self) -> bool:
        """Whether any host has an action under way."""
        return any(snapshot.busy for snapshot in self.snapshots.values())

    def others(self) -> list[Instance]:
        """The VMs that the queue must not move: those of no vjob, or of a held one."""
        ours = {vm for job in self.jobs if not job.held for vm in job.present}
        return [i for vm, i in self._where.items() if vm not in ours]

    def available(self, without: Container[str] = ()) -> dict[str, Resources]:
        """What vjobs may use of each host that takes VMs, if the VMs `without` were gone."""
        taken: dict[str, list[Instance]] = {}
        for other in self.others():
            if other.spec.id not in without:
                taken.setdefault(other.node or "", []).append(other)
        return {
            name: with_counted(
                node.capacity - self.snapshots[name].reserved - holding(taken.get(name, ())),
                node.free_counted(taken.get(name, ())),
            )
            for name, node in self.nodes.items()
            if node.online and not node.draining
        }

    def _view_of(self, record: VjobRecord, missed: set[str]) -> VjobView:
        names = [spec.id for spec in record.vjob.vms]
        present = {vm: self._where[vm] for vm in names if vm in self._where}
        begun = set(record.begun) | present.keys()
        unbegun = tuple(vm for vm in names if vm not in begun)
        gone = [vm for vm in names if vm in begun and vm not in present]
        # A silent host may have carried out a boot without reporting it.
        gone += [vm for vm in unbegun if record.places.get(vm, "") not in ("", *self.snapshots)]
        away = [vm for vm in gone if record.places.get(vm) not in self.snapshots]
        doubt = [vm for vm in away if vm not in self._strays.get(record.places.get(vm, ""), ())]
        # An agent that has just started may not have read its VMs yet.
        unseen = [vm for vm in gone if vm not in away and (vm in record.in_doubt or not record.ending)]
        unsure = [vm for vm in gone if vm in self._coming or (vm in unseen and vm not in missed)]
        self.missing.update(unseen)
        held = ""
        if doubt:
            held = f"{doubt[0]} was on {record.places.get(doubt[0])}, which does not answer"
        elif unsure:
            held = f"{unsure[0]} was not seen"
        elif frozen := [vm for vm in present if self.views[vm].frozen]:
            held = f"{frozen[0]} is frozen until its host reaches the registry"
        absent = [vm for vm in record.in_doubt if vm not in present and vm not in record.exits]
        lost = [vm for vm in absent if vm in gone or record.vjob.command]
        if lost and not (held or record.ending):
            record = replace(
                record, crashed=True, cause=f"{lost[0]} was lost with {record.places.get(lost[0])}"
            )
        places = record.places | {vm: instance.node or "" for vm, instance in present.items()}
        seen = replace(
            record,
            places=places,
            begun=tuple(vm for vm in names if vm in begun),
            in_doubt=tuple(vm for vm in names if vm in gone and (vm in doubt or vm in record.in_doubt)),
        )
        bans = _bans(record.vjob, self._ruled, present)
        return VjobView(seen, present, unbegun, held, not (present or unbegun or held), bans)


class Assumptions(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The assumed demand of VMs before it is measured.

    `assumed`: share of the demand that the job declares.
    `settle_s`: run time after which only the measured demand counts.
    """

    assumed: float = 1.0
    settle_s: float = 60.0


def candidate(
    job: VjobView, now_s: float, available: Mapping[str, Resources], assumptions: Assumptions
) -> Candidate:
    """Build the policy's view of the vjob, at `now_s` of the queue's clock."""
    record, vjob = job.record, job.record.vjob
    since_s = now_s - record.changed_s
    running = record.state is VeState.RUNNING
    ran_s = record.running_s(now_s)
    left_s = max(vjob.duration_s - ran_s, 0.0)
    age_s = now_s - record.submitted_s
    # A guest's load before its command starts does not predict the command's load.
    booting = vjob.command and len({*record.started, *record.exits}) < len(vjob.vms)
    working_s = -inf if booting else min(since_s, now_s - record.started_s)
    devices = frozenset(name for spec in vjob.vms if spec.devices for name, _ in spec.devices)
    return Candidate(
        vjob.name,
        record.rank,
        # A vjob with devices cannot give way when its demand rises, so it keeps what it declares.
        within(_declared(job) if devices else _needs(job, working_s, assumptions), available),
        within(_declared(job), available),
        (*rules_of(vjob), *job.bans),
        record.state,
        vjob.priority,
        since_s,
        record.waited_s + (0.0 if running else since_s),
        ran_s,
        vjob.duration_s,
        vjob.deadline_s - age_s - left_s if age_s < vjob.deadline_s else inf,
        vjob.user,
        devices=devices,
        pinned=bool(devices) and any(job.present[vm].spec.devices for vm in job.awake),
    )


def rules_of(vjob: Vjob) -> tuple[Constraint, ...]:
    return tuple(dict.fromkeys(rule for spec in vjob.vms for rule in spec.constraints))


def _bans(vjob: Vjob, nodes: Mapping[str, Node], present: Mapping[str, Instance]) -> tuple[Constraint, ...]:
    vms = (present.get(spec.id) or Instance(spec, None, VmState.READY, Resources()) for spec in vjob.vms)
    return tuple(barred(nodes, vms))


def never_fits(vjob: Vjob, nodes: Iterable[Node]) -> bool:
    """Whether the vjob, as declared, does not even fit on the hosts that it may use when they are empty."""
    needs = [
        Need(spec.id, spec.held_pct(vjob.cpu_pct), spec.plain_mib, counted=(*spec.counted.items(),))
        for spec in vjob.vms
    ]
    available = {
        node.name: with_counted(node.capacity, node.counted or {})
        for node in nodes
        if not node.kept_terms.bar(vjob.name)
    }
    return Packing(available).put(needs, rules_of(vjob)) is None


def _needs(job: VjobView, since_s: float, assumptions: Assumptions) -> Iterable[Need]:
    record = job.record
    settled = record.state is VeState.RUNNING and since_s >= assumptions.settle_s
    for need in _declared(job):
        # What it wanted when it was last suspended, else a share of what it declares.
        cpu_pct = record.wanted_pct.get(need.vm, need.cpu_pct * assumptions.assumed)
        if need.vm in job.present and not need.bound:
            # Cap at the declared demand: on a busy host the measured demand is slightly higher.
            measured_pct = min(job.present[need.vm].demand.cpu_pct, need.cpu_pct)
            cpu_pct = max(measured_pct if measured_pct >= IDLE_PCT else 0.0, 0.0 if settled else cpu_pct)
        yield replace(need, cpu_pct=cpu_pct)


def _declared(job: VjobView) -> Iterable[Need]:
    for spec in job.record.vjob.vms:
        instance = job.present.get(spec.id)
        if instance is not None or spec.id in job.unbegun:
            node = (instance.node or "") if instance else ""
            bound = instance is not None and instance.state is VmState.SLEEPING
            counted, pinned = (*spec.counted.items(),), bool(spec.devices and node and not bound)
            yield Need(
                spec.id,
                spec.held_pct(job.record.vjob.cpu_pct),
                spec.plain_mib,
                node,
                bound or pinned,
                counted,
                pinned,
            )

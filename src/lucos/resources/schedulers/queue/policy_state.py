"""The queue as the custom policy sees it."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Literal

from msgspec.structs import replace

from lucos.model import Instance, Resources, VeState, VmState
from lucos.policies import Job, State
from lucos.resources.schedulers.own_policy import host_of, vm_of
from lucos.resources.schedulers.queue.policy import Candidate
from lucos.resources.schedulers.queue.survey import Survey

_STATES: dict[VeState, Literal["running", "suspended"]] = {
    VeState.RUNNING: "running",
    VeState.SLEEPING: "suspended",
}


def instances_of(survey: Survey, vjobs: Mapping[str, Candidate]) -> dict[str, Instance]:
    """The VMs of these vjobs, with the demand that the queue assumes for them."""
    found = {}
    for job in survey.jobs:
        vjob = job.record.vjob
        specs = {spec.id: spec for spec in vjob.vms}
        for need in vjobs[vjob.name].needs if vjob.name in vjobs else ():
            demand = Resources(need.cpu_pct, need.memory_mib)
            instance = job.present.get(need.vm) or Instance(specs[need.vm], None, VmState.READY, demand)
            found[need.vm] = replace(instance, demand=demand)
    return found


def state_of(survey: Survey, vjobs: Mapping[str, Candidate]) -> State:
    available, instances = survey.available(), instances_of(survey, vjobs)
    jobs = tuple(
        Job(
            vjob.name,
            tuple(vm_of(instances[need.vm]) for need in vjob.needs),
            vjob.rank,
            _STATES.get(vjob.state, "waiting"),
            vjob.priority,
            vjob.user,
            vjob.waited_s,
            vjob.ran_s,
            vjob.duration_s,
            vjob.slack_s,
        )
        for vjob in sorted(vjobs.values(), key=lambda vjob: vjob.rank)
    )
    return State(
        tuple(
            host_of(node, available.get(name, Resources()), survey.snapshots[name].power)
            for name, node in survey.nodes.items()
            if node.online
        ),
        tuple(vm for job in jobs for vm in job.vms),
        jobs,
        tuple(dict.fromkeys(rule for vjob in vjobs.values() for rule in vjob.rules)),
    )

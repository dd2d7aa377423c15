"""Says why a host must stay on. Pure functions.

Every host whose record is not `on` counts as gone. A host checks again after its own record says `stopping`,
so two hosts never pass on the strength of each other.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property

from msgspec.structs import replace

from lucos.common.plain import listed
from lucos.control.power_states import HostPower, PowerState
from lucos.environments.messages import Surveyed
from lucos.model.vm.redundancy import is_temporary
from lucos.networks.encryption import RELAY_TAG
from lucos.placement.problem import Problem
from lucos.volumes.lineage import Lineage, display_name

VOTER, IMAGE_HOST = "is a member of the registry", "stores images"


@dataclass(frozen=True)
class Facts:
    """`fingerprints` and `duties` come from the power port. `hold` says why no host may stop now."""

    survey: Surveyed
    lineages: Mapping[str, Lineage]
    records: Mapping[str, HostPower]
    fingerprints: Mapping[str, str]
    duties: Mapping[str, Sequence[str]]
    hold: str = ""
    roster: Collection[str] = ()

    @cached_property
    def staying(self) -> set[str]:
        gone = {host for host, record in self.records.items() if record.state is not PowerState.ON}
        return self.survey.snapshots.keys() - gone

    @cached_property
    def missing(self) -> list[str]:
        """The hosts that do not answer, although they were not switched off."""
        off = {host for host, record in self.records.items() if record.boot}
        return sorted({*self.roster, *self.survey.silent} - self.survey.snapshots.keys() - off)

    @cached_property
    def failover(self) -> Problem:
        from lucos.environments.exposure import exposure_of
        from lucos.placement.interchange.native import read_problem

        return read_problem(exposure_of(self.survey, self.lineages, ()).cluster.encode())


def lasting_reasons(facts: Facts, host: str, proof: bool = True) -> list[str]:
    """The reasons that do not depend on load, as phrases that follow the host's name."""
    reasons = [*facts.duties.get(host, ())]
    if any(member.node == host and member.witness for member in facts.survey.members):
        reasons.append("is a witness")
    if behind := sorted(member.node for member in facts.survey.members if member.tags.get(RELAY_TAG) == host):
        reasons.append(f"is the relay of {listed(behind, 3)}")
    if reasons:
        return reasons
    if not (fingerprint := facts.fingerprints.get(host)):
        return ["has no BMC settings (luc host bmc)"]
    if proof and not (host in facts.records and facts.records[host].is_proved(fingerprint)):
        return ["has not proved that it wakes (luc host power off, then on)"]
    return []


def reasons_to_stay(facts: Facts, host: str, proof: bool = True) -> list[str]:
    """Why the host must not start to stop. Costly checks run only if the others pass."""
    if host not in facts.survey.snapshots:
        return ["does not answer"]
    return lasting_reasons(facts, host, proof) or [*_present_reasons(facts, host)] or _shortage(facts, host)


def _present_reasons(facts: Facts, host: str) -> Iterator[str]:
    snapshots = facts.survey.snapshots
    own = snapshots[host]
    if facts.hold:
        yield f"must wait: {facts.hold}"
    if facts.missing:
        yield f"may be needed, as there is no answer from {listed(facts.missing, 3)}"
    if not any(snapshots[other].node.site == own.node.site for other in facts.staying - {host}):
        yield "is the last host of its site, so no neighbour could wake it"
    if own.strangers:
        yield f"runs unmanaged VMs: {listed(sorted(vm.spec.id for vm in own.strangers), 3)}"
    specs = (vm.spec for vm in own.instances)
    if bound := sorted(spec.id for spec in specs if spec.devices or (spec.adopted and spec.adopted.stays)):
        yield f"runs VMs that cannot migrate: {listed(bound, 3)}"


def _shortage(facts: Facts, host: str) -> list[str]:
    """The VMs must fit on the other hosts, also after the loss of any one of them."""
    from lucos.placement.losses.survival import Case, losses

    snapshots, others = facts.survey.snapshots, facts.staying - {host}
    gone = sorted(snapshots.keys() - others)

    def waiting(nodes: tuple[str, ...]) -> dict[str, str]:
        specs = (vm.spec for node in nodes if node in others for vm in snapshots[node].instances)
        return {spec.id: "" for spec in specs if not spec.leased}

    def stranded(known: Facts, down: list[str], lost: Iterable[str]) -> dict[str, list[str]]:
        cases = [Case(name, (*down, name) if name else (*down,)) for name in lost]
        return {
            loss.name: vms
            for loss in losses(known.failover, cases, obstacles=waiting, advised=0)
            if (vms := [f"{vm} ({why})" for vm, why in sorted(loss.stranded.items()) if why])
        }

    if not (without := stranded(facts, gone, ["", *sorted(others)])):
        return []
    if "" in without:
        return [f"is needed for {listed(without[''], 2)}"]
    # A VM that cannot fail over anyway, such as one with the only GPU, keeps no host on.
    undrained = replace(snapshots[host], node=replace(snapshots[host].node, draining=False))
    kept = dataclasses.replace(facts, survey=replace(facts.survey, snapshots=snapshots | {host: undrained}))
    anyway = stranded(kept, [name for name in gone if name != host], without)
    for lost, vms in without.items():
        if len(vms) > len(anyway.get(lost, ())):
            return [f"is needed if {lost} fails, for {listed(vms, 2)}"]
    return []


def remaining_data(facts: Facts, host: str) -> Iterator[str]:
    """What would lose a copy if the drained host went off now."""
    for node, snapshot in facts.survey.snapshots.items():
        for view in snapshot.vms:
            vm = view.instance.spec.id
            if host in (node, view.migrating_to):
                yield f"has {vm}"
            elif host in view.replicas:
                yield f"has a replica of {vm}"
            elif is_temporary(view.at_risk, view.caveat):
                yield f"may be needed for {vm}, which is degraded: {view.at_risk}"
    for name, lineage in facts.lineages.items():
        for volume in lineage.volumes:
            if host in volume.hosts:
                yield f"has {display_name(name)}"
            elif (
                host in (volume.replica, volume.stale_replica)
                and (volume.hosts or volume.removed)
                and not volume.why
            ):
                yield f"has a replica of {display_name(name)}"
        if any(host in seal.hosts for seal in lineage.seals.values()):
            yield f"has a checkpoint of {display_name(name)}"

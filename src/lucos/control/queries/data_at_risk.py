"""Which data a host failure would lose now. Used by listings, doctor, alerts, metrics and the web UI."""

from __future__ import annotations

import time
from collections.abc import Collection, Container, Iterable, Mapping
from contextlib import suppress
from functools import partial

from lucos.actors import Answer, Ask, address
from lucos.actors.ports import KEYS_AT_ONCE, RegistryGet
from lucos.common.errors import LucError
from lucos.control.agent import AgentContext
from lucos.control.calls import try_call
from lucos.control.queries.description import AGENT
from lucos.control.queries.trackers import without_witness
from lucos.environments.durability import volumes_of
from lucos.environments.messages import Surveyed
from lucos.hypervisors.adapters import Guests
from lucos.model import VeState, VirtualEnvironment, VmSpec
from lucos.model.vm.redundancy import UNCOUNTED, Degradation, StoreCopies, damage_fix
from lucos.registry import client
from lucos.resources.messages import Snapshot
from lucos.volumes.lineage import Lineage, display_name
from lucos.volumes.records import VOLUMES, key_of
from lucos.volumes.safety import missing_copy, missing_twin

_ANSWER_S = 5.0
_NO_COUNT = StoreCopies(
    "no host has counted the copies in the image store",
    "if this lasts: luc doctor --all",
    others=UNCOUNTED,
    uncounted=True,
)


class ClusterRedundancy:
    """The health of the cluster's data, from the volume records and the hosts' reports.

    The records show the copies that a dead host cannot report. `lineages` is None if they could not be read.
    `reachable` defaults to the hosts of `snapshots`. A missing copy count means degraded, unless `partial`.
    """

    def __init__(
        self,
        snapshots: Mapping[str, Snapshot],
        lineages: Iterable[Lineage] | None = (),
        *,
        reachable: Container[str] | None = None,
        partial: bool = False,
    ) -> None:
        self._reports = [it.redundancy for _, it in sorted(snapshots.items()) if it.redundancy]
        self._reachable = snapshots.keys() if reachable is None else reachable
        missing = not partial and any(report.expect_count for report in self._reports)
        counts = (report.store for report in self._reports if report.store)
        self._store = max(counts, key=lambda it: it.problem, default=_NO_COUNT if missing else StoreCopies())
        self._unknown = "its volume record cannot be read" if lineages is None else ""
        self._volumes = {
            name: (why, "luc disk ls") for report in self._reports for name, why in report.stopped.items()
        }
        for lineage in lineages or ():
            if lineage.current and (lack := missing_copy(lineage.current, self._reachable)):
                self._volumes.setdefault(lineage.name, lack)
            for volume in lineage.trash:
                if lack := missing_twin(lineage, volume, self._reachable, len(self._reports)):
                    self._volumes[volume.image] = lack

    def degraded_volume(self, name: str) -> Degradation | None:
        if name not in self._volumes:
            return None
        why, fix = self._volumes[name]
        return Degradation("disk", display_name(name), f"{display_name(name)} is degraded: {why}", fix)

    def degradations(self, ves: Iterable[VirtualEnvironment] = ()) -> list[Degradation]:
        """Everything that is degraded, except the started VMs of `ves`: their rows say so, or are `lost`."""
        started = (ve for ve in ves if self._volumes and ve.state is VeState.RUNNING)
        names = self._volumes.keys() - volumes_of(vm for ve in started for vm in ve.on)
        return [*self.faults(), *filter(None, map(self.degraded_volume, sorted(names)))]

    def faults(self) -> list[Degradation]:
        """The problems of the registry, the store and the drives."""
        found = {each.subject: each for report in self._reports[::-1] for each in report.degraded}
        more = [
            Degradation(
                "disk", f"data of {name}", f"{display_name(name)} is damaged: {why}", damage_fix(name)
            )
            for report in self._reports
            for name, why in sorted(report.damaged.items())
        ]
        if (store := self._store).problem:
            more.insert(0, Degradation("store", "image store", store.problem, store.fix))
        return [*found.values(), *more]

    def store_losses(self, host: str) -> list[str]:
        """What the image store would lose with a host."""
        store, losses = self._store, []
        if images := store.only_on.get(host):
            losses.append(f"{images}: blocks in the image store that no other reachable host has")
        if host not in self._reachable and (images := store.only_on.get("")):
            losses.append(f"{images}: blocks in the image store that no reachable host has")
        if store.uncounted:
            losses.append(f"possibly blocks in the image store ({store.problem})")
        return losses

    def volume_risk(self, image: str) -> str:
        """Why a volume's data at rest (not a running VM's writes) is degraded; "" if it is not."""
        if image in self._volumes:
            return self._volumes[image][0]
        return self._store.risk(image) or self._unknown

    def missing_copy(self, vm: VmSpec) -> str:
        return next((self._volumes[name][0] for name in volumes_of([vm]) if name in self._volumes), "")

    def vm_risk(self, vm: VmSpec) -> str:
        kept = (name for name in volumes_of([vm]) if not (vm.fresh and name == vm.id))
        return next(filter(None, map(self.volume_risk, kept)), "")


async def stopped_redundancy(agent: AgentContext, survey: Surveyed, ve: str = "") -> ClusterRedundancy:
    """The health of the VMs that no host reports, in all VEs or one. Takes at most one registry request."""
    seen = {view.instance.spec.id for each in survey.snapshots.values() for view in each.vms}
    ves = (each for each in survey.ves if ve in ("", each.name))
    names = volumes_of(vm for each in ves for vm in each.vms if vm.id not in seen)
    return ClusterRedundancy(survey.snapshots, await _lineages(agent, names), partial=survey.partial)


async def _lineages(agent: AgentContext, names: Collection[str]) -> list[Lineage] | None:
    """At least the records of these volumes; None if they cannot be read."""
    if not names:
        return []
    first, *also = map(key_of, names) if len(names) <= KEYS_AT_ONCE else [VOLUMES.prefix]
    with suppress(LucError):
        reply = await client.ask(agent, partial(RegistryGet, prefix=first, also=tuple(also)))
        return [*map(VOLUMES.value, reply.records)]
    return None


class AskRisk(Ask["Risk"], frozen=True):
    """Ask a VM's host for the unsaved data of all its disks, or of one data `disk`."""

    vm: str
    disk: str = ""


class Risk(Answer, frozen=True):
    """The image store lacks `size_bytes` of the VM's disks; the oldest write is from `since_s` (Unix time).

    `known` is False if the host cannot tell. `replicas` names the hosts that have copies of its writes.
    """

    size_bytes: int = 0
    since_s: float = 0.0
    known: bool = False
    replicas: str = ""

    def __str__(self) -> str:
        if not self.size_bytes:
            return "nothing that its guest has flushed" if self.replicas else "nothing"
        since = f" of the last {max(time.time() - self.since_s, 60.0) / 60:.0f} min" if self.since_s else ""
        return f"{self.size_bytes / 2**20:.1f} MiB{since}"


async def risk_of(hypervisor: Guests, question: AskRisk) -> Risk:
    with suppress(LucError):  # the VM has just left
        size_bytes, since_s, replicas = await hypervisor.unsaved(question.vm, question.disk)
        return Risk(question.call_id, size_bytes, since_s, known=True, replicas=replicas)
    return Risk(question.call_id)


async def risk_facts(
    agent: AgentContext,
    vm: str,
    node: str,
    disk: str = "",
    *,
    names: Collection[str] = (),
    at_risk: bool = False,
) -> dict[str, str]:
    """The facts about the unsaved data of these volumes for `luc info`; empty without an answer."""
    risk = await try_call(agent, address(node, AGENT), partial(AskRisk, vm=vm, disk=disk), _ANSWER_S)
    if not (risk and risk.known):
        return {}
    lost = "unknown while it is degraded" if at_risk and not risk.size_bytes else str(risk)
    lineages = await _lineages(agent, names) if risk.size_bytes and not at_risk else None
    if lineages and all(it.current and it.current.stale_replica for it in lineages):
        lost = "the writes since its last checkpoint or stop"
    if {*agent.config.images.stores} <= {"luc:"} and without_witness(agent, agent.present()) == [node]:
        lost = "all data that is not backed up, as no other reachable host has the image store"
    return {"lost with its host": lost} | ({"replicated to": risk.replicas} if risk.replicas else {})

"""Which data a host failure would lose now. Used by listings, doctor, alerts, metrics and the web UI."""

from __future__ import annotations

import time
from collections.abc import Mapping
from contextlib import suppress
from functools import partial

from lucos.actors import Answer, Ask, address
from lucos.common.errors import LucError
from lucos.control.agent import AgentContext
from lucos.control.calls import try_call
from lucos.control.queries.description import AGENT
from lucos.environments.durability import volumes_of
from lucos.hypervisors.adapters import Guests
from lucos.model import VmSpec
from lucos.model.vm.redundancy import UNCOUNTED, Degradation, StoreCopies
from lucos.resources.messages import Snapshot
from lucos.volumes.lineage import display_name

_ANSWER_S = 5.0
_NO_COUNT = StoreCopies(
    "no host has counted the copies in the image store",
    "if this lasts: luc doctor --all",
    others=UNCOUNTED,
    uncounted=True,
)


class ClusterRedundancy:
    """Merges the hosts' redundancy reports. A missing copy count means degraded, unless `partial`."""

    def __init__(self, snapshots: Mapping[str, Snapshot], *, partial: bool = False) -> None:
        self._reports = [it.redundancy for _, it in sorted(snapshots.items()) if it.redundancy]
        self._reachable = snapshots.keys()
        missing = not partial and any(report.expect_count for report in self._reports)
        counts = (report.store for report in self._reports if report.store)
        self._store = max(counts, key=lambda it: it.problem, default=_NO_COUNT if missing else StoreCopies())
        self._stopped = {name: why for report in self._reports for name, why in report.stopped.items()}

    def degradations(self) -> list[Degradation]:
        """Everything that is degraded, except the replicas of running VMs: see `VmView.at_risk`."""
        found = {each.subject: each for report in self._reports[::-1] for each in report.degraded}
        more = [
            Degradation("disk", display_name(name), f"{display_name(name)} is degraded: {why}", "luc disk ls")
            for name, why in sorted(self._stopped.items())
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
        return self._stopped.get(image) or self._store.risk(image)

    def stopped_risk(self, vm: VmSpec) -> str:
        kept = (name for name in volumes_of([vm]) if not (vm.fresh and name == vm.id))
        return next(filter(None, map(self.volume_risk, kept)), "")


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
    agent: AgentContext, vm: str, node: str, disk: str = "", *, at_risk: bool = False
) -> dict[str, str]:
    """The facts about unsaved data for `luc info`; empty if the host does not report them."""
    risk = await try_call(agent, address(node, AGENT), partial(AskRisk, vm=vm, disk=disk), _ANSWER_S)
    if not (risk and risk.known):
        return {}
    lost = "unknown while it is degraded" if at_risk and not risk.size_bytes else str(risk)
    return {"lost with its host": lost} | ({"replicated to": risk.replicas} if risk.replicas else {})

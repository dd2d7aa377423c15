"""Reports how much of a VM's data would be lost if its host failed now."""

from __future__ import annotations

import time
from contextlib import suppress

from lucos.actors import Message, address
from lucos.actors.real import RealRuntime
from lucos.agent.queries.description import AGENT
from lucos.errors import LucError
from lucos.hypervisors.adapters import Hypervisor

_ANSWER_S = 5.0


class AskRisk(Message, frozen=True):
    """To the agent of the host of a VM, about all its disks or one data `disk`; answered by `Risk`."""

    call_id: int
    vm: str
    disk: str = ""


class Risk(Message, frozen=True):
    """The image store lacks `size_bytes` of the VM's disks; the oldest write is from `since_s` (Unix time).

    `known` is False if the host cannot tell. `replicas` names the hosts that have copies of its writes.
    """

    call_id: int
    size_bytes: int = 0
    since_s: float = 0.0
    known: bool = False
    replicas: str = ""

    def __str__(self) -> str:
        if not self.size_bytes:
            return "nothing that its guest has flushed" if self.replicas else "nothing"
        since = f" of the last {max(time.time() - self.since_s, 0.0) / 60:.0f} min" if self.since_s else ""
        return f"{self.size_bytes / 2**20:.1f} MiB{since}"


async def risk_of(hypervisor: Hypervisor, question: AskRisk) -> Risk:
    with suppress(LucError):  # the VM has just left
        size_bytes, since_s, replicas = await hypervisor.unsaved(question.vm, question.disk)
        return Risk(question.call_id, size_bytes, since_s, known=True, replicas=replicas)
    return Risk(question.call_id)


async def tell_risk(runtime: RealRuntime, vm: str, node: str, disk: str = "") -> dict[str, str]:
    """The facts about unsaved data for `luc info`; empty if the host does not report them."""
    with suppress(LucError):  # an older release
        risk = await runtime.ask(address(node, AGENT), lambda c: AskRisk(c, vm, disk), _ANSWER_S)
        if isinstance(risk, Risk) and risk.known:
            return {"lost with its host": str(risk)} | (
                {"replicated to": risk.replicas} if risk.replicas else {}
            )
    return {}

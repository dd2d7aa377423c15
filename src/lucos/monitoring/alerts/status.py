"""Alert status, for `luc alert` and `luc doctor`."""

from __future__ import annotations

from contextlib import suppress
from functools import partial

from lucos.api.answers import Finding, Status
from lucos.common.errors import Unreachable
from lucos.common.plain import counted
from lucos.common.tasks import successes
from lucos.control.agent import AgentContext
from lucos.control.calls import try_call
from lucos.control.components import AgentComponents
from lucos.monitoring.alerts.deputies import (
    NO_DEPUTIES,
    SHARED_RECEIVERS,
    SharedReceiver,
    ask_holders,
    default_deputies,
    deputies_of,
)
from lucos.monitoring.alerts.messages import ALERTER, AlertsTold, AskAlerts
from lucos.monitoring.alerts.receivers import RECEIVERS, Receiver, Receivers
from lucos.sites.divergence import reported_faults

ANSWER_S, EVALUATE_S = 4.0, 40.0
SHOWN_MAX = 30


async def ask_sender(agent: AgentContext, *, look: bool = False) -> AlertsTold:
    timeout_s = EVALUATE_S if look else ANSWER_S
    return await try_call(agent, ALERTER, partial(AskAlerts, look=look), timeout_s) or AlertsTold(0)


async def _of_other_sites(agent: AgentContext) -> list[Finding]:
    try:
        lines = [(it.fault.text, it.fault.fix) for it in await reported_faults(agent)]
    except Unreachable:  # the check of the registry reports this
        return []
    if more := lines[SHOWN_MAX:]:
        lines[SHOWN_MAX:] = [(f"other sites report {counted(len(more), 'more fault')}", "luc alert ls")]
    return [Finding(agent.node, "sites", Status.WARNING, text, fix) for text, fix in lines]


async def _of_receiver(
    agent: AgentComponents, name: str, own: Receiver | None, entry: SharedReceiver | None
) -> Finding | None:
    if own is None:
        text = f"{name} gets no alerts: no site that has its secret has answered yet"
        return Finding(agent.node, "alerts", Status.ERROR, text, f"luc alert add {name} sets it again")
    if entry and entry.deputies == NO_DEPUTIES:
        return None
    if entry and await ask_holders(agent, await deputies_of(agent, entry), name, own.digest):
        return None
    text = f"{name} may not learn of the loss of {agent.sites.name}: no deputy that answers has this receiver"
    fix = f"luc alert deputies {name} {await default_deputies(agent)}"
    return Finding(agent.node, "alerts", Status.WARNING, text, fix)


async def _of_deputies(agent: AgentComponents) -> list[Finding]:
    if agent.sites.others and agent.sites.name == agent.sites.primary:
        with suppress(Unreachable):
            own = (await RECEIVERS.get(agent) or Receivers()).by_name
            entries = await SHARED_RECEIVERS.read(agent)
            names = sorted({*own, *entries})
            found = await successes(names, lambda it: _of_receiver(agent, it, own.get(it), entries.get(it)))
            return [*filter(None, found.values())]
    return []


async def examine_alerts(agent: AgentComponents) -> list[Finding]:
    answer = await ask_sender(agent)
    of_sites = await _of_other_sites(agent) + await _of_deputies(agent)
    return of_sites + [
        Finding(
            answer.node, "alerts", Status.ERROR, f"{name} gets no alerts: {why}", f"luc alert test {name}"
        )
        for name, why in sorted(answer.failing.items())
    ]

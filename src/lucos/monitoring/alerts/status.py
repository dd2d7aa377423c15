"""Alert status, for `luc alert` and `luc doctor`."""

from __future__ import annotations

from functools import partial

from lucos.api.answers import Finding, Status
from lucos.common.errors import Unreachable
from lucos.common.plain import counted
from lucos.control.agent import AgentContext
from lucos.control.calls import try_call
from lucos.monitoring.alerts.messages import ALERTER, AlertsTold, AskAlerts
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


async def examine_alerts(agent: AgentContext) -> list[Finding]:
    answer = await ask_sender(agent)
    return await _of_other_sites(agent) + [
        Finding(
            answer.node, "alerts", Status.ERROR, f"{name} gets no alerts: {why}", f"luc alert test {name}"
        )
        for name, why in sorted(answer.failing.items())
    ]

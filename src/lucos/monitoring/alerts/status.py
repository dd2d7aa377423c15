"""Alert status, for `luc alert` and `luc doctor`."""

from __future__ import annotations

from functools import partial

from lucos.api.answers import Finding, Status
from lucos.control.agent import AgentContext
from lucos.control.calls import try_call
from lucos.monitoring.alerts.messages import ALERTER, AlertsTold, AskAlerts

ANSWER_S, EVALUATE_S = 4.0, 40.0


async def ask_sender(agent: AgentContext, *, look: bool = False) -> AlertsTold:
    timeout_s = EVALUATE_S if look else ANSWER_S
    return await try_call(agent, ALERTER, partial(AskAlerts, look=look), timeout_s) or AlertsTold(0)


async def examine_alerts(agent: AgentContext) -> list[Finding]:
    answer = await ask_sender(agent)
    return [
        Finding(
            answer.node, "alerts", Status.ERROR, f"{name} gets no alerts: {why}", f"luc alert test {name}"
        )
        for name, why in sorted(answer.failing.items())
    ]

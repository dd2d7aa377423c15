"""Runs controllers, restarts those that fail, and reports overdue ones to `luc doctor`."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Collection
from dataclasses import dataclass
from functools import partial
from math import inf

from lucos.api.answers import Finding, Status
from lucos.common.backoff import Backoff
from lucos.common.clock import now_s
from lucos.common.errors import LucError, Unreachable
from lucos.common.plain import lasted
from lucos.control.agent import AgentContext
from lucos.control.controller import Controller
from lucos.model.events import EventKind
from lucos.registry.encoding import DamagedRecord
from lucos.registry.lease import Lease

LEASE_PERIODS = 2.5
BACKOFF_MAX_S = 30.0
"""Shorter than the lease of a backup target, so that one failing target does not cost the other leases."""
REPORT_S = 600.0
"""The minimum interval between restart events of one controller."""
OVERDUE_S = 600.0
"""How long after its period a controller without a success is overdue."""

log = logging.getLogger("lucos.agent")


@dataclass
class _Health:
    healthy_s: float
    backoff_s: float = 0.0
    error: str = ""
    reported_s: float = -inf


class ControllerSupervisor:
    """The controllers of one host. `note(kind, text, subject)` records an event."""

    def __init__(self, agent: AgentContext, note: Callable[[EventKind, str, str], None]) -> None:
        self._agent, self._note = agent, note
        self._health: dict[Controller, _Health] = {}

    def start(self, *controllers: Controller) -> None:
        for controller in controllers:
            health = self._health[controller] = _Health(now_s())
            controller.report = partial(self._report, controller, health)
            controller.start()
            controller.spawn(self._run(controller, health))

    def close(self, keep: Collection[Controller] = ()) -> None:
        for controller in self._health:
            if controller not in keep:
                controller.cancel()

    def findings(self) -> list[Finding]:
        """A warning for each controller that keeps failing or hangs."""
        node, found = self._agent.node, []
        for controller, health in self._health.items():
            if controller.running and (age_s := now_s() - health.healthy_s) > controller.period_s + OVERDUE_S:
                why = health.error or "a step hangs"
                text = f"the controller {controller.name} has not succeeded for {lasted(age_s)}: {why}"
                fix = f"journalctl -u luc-agent on {node} has details; systemctl restart luc-agent"
                found.append(Finding(node, "controllers", Status.WARNING, text, fix))
        return found

    async def _run(self, controller: Controller, health: _Health) -> None:
        if controller.initial_delay_s:
            await controller.pause(controller.initial_delay_s)
        while True:
            await self._attempt(controller, health)
            if not controller.running:  # the step has swallowed a cancellation
                return
            await (asyncio.sleep(health.backoff_s) if health.error else controller.pause(controller.period_s))

    async def _attempt(self, controller: Controller, health: _Health) -> None:
        try:
            if controller.enabled and (not controller.lease or await self._acquire(controller)):
                await controller.step()
        except Exception as error:
            if isinstance(error, DamagedRecord) or not isinstance(error, Unreachable):
                self._failed(controller, health, error)
                return
            log.debug("controller %s waits: %s", controller.name, error)  # doctor has checks for outages
        health.healthy_s, health.backoff_s, health.error = now_s(), 0.0, ""

    async def _acquire(self, controller: Controller) -> bool:
        lease = Lease(controller.lease, self._agent.node, LEASE_PERIODS * controller.period_s)
        return (await lease.acquire(self._agent, create="")).ok

    def _failed(self, controller: Controller, health: _Health, error: Exception) -> None:
        health.error = f"{type(error).__name__}: {error}"
        backoff = Backoff(controller.period_s, max(controller.period_s, BACKOFF_MAX_S))
        health.backoff_s = backoff.after(health.backoff_s)
        is_defect = not isinstance(error, LucError | OSError)
        log.warning("controller %s failed: %s", controller.name, health.error, exc_info=is_defect)
        controller.report(error)

    def _report(self, controller: Controller, health: _Health, error: BaseException) -> None:
        if now_s() >= health.reported_s + REPORT_S:
            health.reported_s = now_s()
            self._note(EventKind.ACTOR_RESTART, f"{type(error).__name__}: {error}", controller.name)

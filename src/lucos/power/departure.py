"""Empties this host before it sleeps. Every step can be repeated."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import partial

from lucos.common.clock import now_s
from lucos.common.plain import counted, listed
from lucos.control.calls import call
from lucos.control.components import AgentComponents
from lucos.control.orders import set_draining
from lucos.control.power_states import SAVER
from lucos.control.queries.trackers import survey_of
from lucos.environments.context import ACTION_TIMEOUT_S
from lucos.environments.messages import ENVIRONMENTS, EmptyHost
from lucos.hosts.drain import IDLE_S, work_ahead, work_on
from lucos.hosts.replica_handover import hand_replicas_over
from lucos.model import Event
from lucos.power.port import PowerControl
from lucos.power.safety import remaining_data
from lucos.power.workflow import ANSWER_S, POLL_S, check_safety, gather_facts, stays_on
from lucos.resources.messages import HOST, Snapshot, TakeSnapshot

RECHECK_S = 15.0


async def own_snapshot(agent: AgentComponents) -> Snapshot:
    return await call(agent, HOST, TakeSnapshot, ANSWER_S)


async def vacate(agent: AgentComponents, by: str, tell: Callable[[str], None]) -> None:
    """Returns when this host may shut down. Raises a `LucError` if it may not."""

    async def emit(event: Event) -> None:
        await _drained_snapshot(agent)
        tell(event.text)

    await set_draining(agent, agent.node, True, by)
    agent.mark_leaving(True)
    await _await_migrations(agent, tell)
    tell("moving replicas to other hosts")
    await hand_replicas_over(agent, emit)
    tell("moving disks and checkpoints to other hosts")
    empty = partial(EmptyHost, node=agent.node, evacuate=True)
    answer = await call(agent, ENVIRONMENTS, empty, ACTION_TIMEOUT_S, check=False)
    if why := answer.error or next((stuck.error for stuck in answer.outcomes), ""):
        raise stays_on(agent.node, f"cannot hand its disks over: {why}")
    await hand_replicas_over(agent, emit)  # a disk that moves leaves a replica
    await _check_again(agent, by, tell)


async def _drained_snapshot(agent: AgentComponents) -> Snapshot:
    if not (snapshot := await own_snapshot(agent)).node.draining:
        raise stays_on(agent.node, "was undrained meanwhile")
    return snapshot


async def _await_migrations(agent: AgentComponents, tell: Callable[[str], None]) -> None:
    moved_s, before = now_s(), list[str]()
    while True:
        own = await _drained_snapshot(agent)
        if not (vms := sorted({*own.starting, *own.incoming, *(vm.spec.id for vm in own.instances)})):
            return
        work = work_on(own)
        if not work and now_s() > moved_s + IDLE_S / 2:
            work = work_ahead((await survey_of(agent)).snapshots, agent.node)
        if vms != before or work:
            moved_s, before = now_s(), vms
        elif now_s() > moved_s + IDLE_S:
            raise stays_on(agent.node, f"has VMs that do not leave: {listed(vms, 3)}")
        left = f"draining: {counted(len(vms), 'VM')} left"
        tell(f"{left}; waiting for {work}" if work else left)
        await asyncio.sleep(POLL_S)


async def _check_again(agent: AgentComponents, by: str, tell: Callable[[str], None]) -> None:
    me, machine, until_s = agent.node, agent.services[PowerControl].machine, now_s() + IDLE_S
    while True:
        facts = await gather_facts(agent)
        await check_safety(facts, me, by)
        if why := await machine.obstacle():
            raise stays_on(me, why)
        if (work := await machine.work(me)) and by != SAVER:  # the saver tries another host instead
            until_s = now_s() + IDLE_S
        why = next(remaining_data(facts, me), "") or work
        await _drained_snapshot(agent)
        if not why:
            return
        if now_s() > until_s:
            raise stays_on(me, why)
        tell(f"waiting: it {why}")
        await asyncio.sleep(RECHECK_S)

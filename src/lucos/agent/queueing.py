"""What the local API can do with the queue of vjobs."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING

import msgspec

from lucos.actors import Message
from lucos.agent import requests
from lucos.agent.asking import explained, survey_of
from lucos.agent.media import check_images
from lucos.environments.survey import check_placeable, find_ve, unknown
from lucos.errors import AlreadyExists, Refused
from lucos.model import VirtualEnvironment, VjobRow
from lucos.model.names import spelled
from lucos.resources.messages import SCHEDULER
from lucos.resources.schedulers.queue import CancelVjob, ListVjobs, Queued, SubmitVjob
from lucos.resources.schedulers.queue.survey import never_fits

if TYPE_CHECKING:
    from lucos.agent.parts import Parts

VJOBS_MAX = 1000
# The registry is read, then written as often as others change the same record.
ANSWER_TIMEOUT_S = 15.0


async def vjobs_of(agent: Parts) -> dict[str, VjobRow]:
    """The queue by name; empty where the scheduler is another."""
    if agent.config.scheduler.strategy != "queue":
        return {}
    return {row.name: row for row in await QueueOperations(agent).queue(requests.Queue())}


class QueueOperations:
    """As `Operations`."""

    def __init__(self, agent: Parts) -> None:
        self._agent = agent

    async def queue(self, _: requests.Queue) -> list[VjobRow]:
        return await self._ask(ListVjobs)

    async def submit(self, request: requests.Submit) -> list[VjobRow]:
        vjobs = request.vjobs
        known = {row.name for row in await self._ask(ListVjobs)}
        if len(known) + len(vjobs) > VJOBS_MAX:
            raise Refused(f"the queue has room for {VJOBS_MAX} vjobs", hint="luc queue ls shows who waits")
        survey = await survey_of(self._agent)
        nodes = [snapshot.node for snapshot in survey.snapshots.values()]
        for vjob in vjobs:
            if other := spelled(vjob.name, known):
                hint = f"choose another --name, or take it out: luc queue cancel {other}"
                raise AlreadyExists(f"a vjob called {other} is in the queue already", hint=hint)
            known.add(vjob.name)
            if find_ve(survey, vjob.name):
                hint = f"luc info {vjob.name} shows it; choose another --name"
                raise AlreadyExists(f"a VE called {vjob.name} exists already", hint=hint)
            rules = dict.fromkeys(rule for vm in vjob.vms for rule in vm.constraints)
            check_placeable(survey, VirtualEnvironment(vjob.name, vjob.vms, tuple(rules)))
            await check_images(self._agent, vjob.vms)
            if never_fits(vjob, nodes):
                memory_mib = sum(vm.memory_mib for vm in vjob.vms)
                raise Refused(
                    f"{vjob.name} is too large: its {len(vjob.vms)} VMs, which take {vjob.cpu_pct:g} % of a "
                    f"core each and {memory_mib} MiB in all, do not fit on the {len(nodes)} hosts even when "
                    "these are empty",
                    hint="luc node ls shows the hosts; cpu_pct under [job] says what each VM takes",
                )
        return [row for vjob in vjobs for row in await self._ask(partial(SubmitVjob, vjob=vjob))]

    async def cancel(self, request: requests.Cancel) -> VjobRow:
        name = request.name
        known = {row.name: row for row in await self._ask(ListVjobs)}
        if name not in known:
            raise unknown("vjob", name, known)
        (cancelled,) = await self._ask(partial(CancelVjob, name=name))
        return msgspec.structs.replace(known[name], state=cancelled.state, why="")

    async def _ask(self, question: Callable[[int], Message]) -> list[VjobRow]:
        strategy = self._agent.config.scheduler.strategy
        if strategy != "queue":
            raise Refused(
                f"this LUC has no queue: its scheduler is {strategy}",
                hint='strategy = "queue" under [scheduler] of every agent\'s configuration switches it on; '
                "in a lab, luc lab up --scheduler queue",
            )
        answer = await self._agent.runtime.ask(SCHEDULER, question, ANSWER_TIMEOUT_S)
        assert isinstance(answer, Queued)
        if answer.error:
            raise await explained(self._agent, answer.kind, answer.error, answer.hint)
        return list(answer.vjobs)

"""Commands in the guests of VMs, wherever these run; a VM may move meanwhile."""

from __future__ import annotations

import asyncio
import time
from functools import partial
from typing import TYPE_CHECKING

from lucos.actors import address
from lucos.agent.asking import survey_of
from lucos.agent.protocol import GuestRan
from lucos.environments.survey import locations, resolve_target
from lucos.errors import LucError, OperationFailed, UnknownObject, Unreachable, from_wire
from lucos.model.names import matches
from lucos.resources.messages import HOST, Executed, RunInVm
from lucos.resources.orders import COMMAND_MARGIN_S

if TYPE_CHECKING:
    from lucos.actors.ports import Ran
    from lucos.agent.surroundings import Surroundings

# For one answer; longer commands are asked after again.
PART_S = 5.0
MOVING_S = 1.0


async def run_in_guests(
    agent: Surroundings, target: str, line: str, timeout_s: float, parallel: int
) -> list[GuestRan]:
    """What a line of the shell came to in each of the VMs meant by `target`, which may have `*` and `?`."""
    survey = await survey_of(agent)
    where = locations(survey)
    if set(target) & set("*?["):
        vms = [vm for vm in sorted(where) if matches(vm, target)]
        if not vms:
            raise UnknownObject(f"no VM that runs is called {target}", hint="luc ps lists them")
    else:
        known = resolve_target(survey, target)
        vms = [vm for vm in known if vm in where] or known
    places = asyncio.Semaphore(parallel or len(vms))

    async def one(vm: str) -> GuestRan:
        async with places:
            try:
                ran = await _run(agent, vm, where.get(vm, ""), line, timeout_s)
            except LucError as error:
                return GuestRan(vm, error=error.in_full)
        out, err = (data.decode(errors="replace") for data in (ran.out, ran.err))
        return GuestRan(vm, ran.code, out, err, "more was printed than can be shown" if ran.cut else "")

    return list(await asyncio.gather(*map(one, vms)))


async def _run(agent: Surroundings, vm: str, node: str, line: str, timeout_s: float) -> Ran:
    until_s, pid = time.monotonic() + timeout_s, 0
    while True:
        if not node:
            raise OperationFailed(f"{vm} runs on no host that answers", hint="luc ps shows where it is")
        for_s = min(PART_S, max(until_s - time.monotonic(), 0.0))
        question = partial(RunInVm, vm=vm, line="" if pid else line, pid=pid, for_s=for_s)
        answer = await agent.runtime.ask(address(node, HOST), question, for_s + 2 * COMMAND_MARGIN_S)
        assert isinstance(answer, Executed)
        if answer.ran is None:
            if not pid or time.monotonic() > until_s:
                raise from_wire(answer.kind, answer.error)
            # The VM may just move: the command goes on there.
            await asyncio.sleep(MOVING_S)
            node = locations(await survey_of(agent)).get(vm, node)
        elif answer.ran.code is not None:
            return answer.ran
        elif time.monotonic() > until_s:
            raise Unreachable(f"it has not ended within {timeout_s:g} s, and goes on in the guest")
        else:
            pid = answer.ran.pid

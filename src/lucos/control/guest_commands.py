"""Runs commands in guests on any host. A VM may migrate while its command runs."""

from __future__ import annotations

import asyncio
from base64 import b64encode
from collections import defaultdict
from contextlib import nullcontext
from functools import partial
from typing import TYPE_CHECKING

import msgspec

from lucos.actors import address
from lucos.actors.ports import RunCommand
from lucos.api.answers import GuestRan
from lucos.common.errors import LucError, OperationFailed, ResultLost, UnknownObject, Unreachable, from_wire
from lucos.control.calls import call
from lucos.control.orders import Progress, wait_to_repeat
from lucos.control.queries.trackers import reachable_survey, reachable_vms, unseen_vms
from lucos.environments.name_lookup import host_of, known_vms, locations, resolve_target
from lucos.model.names import matches
from lucos.model.vm.guest_commands import FilePiece, Shell
from lucos.resources.host.orders import COMMAND_MARGIN_S
from lucos.resources.messages import HOST, Executed
from lucos.resources.vm_orders import Delivery

if TYPE_CHECKING:
    from lucos.actors.ports import Ran
    from lucos.api.requests import Exec
    from lucos.control.agent import AgentContext

# The wait for one answer; longer commands are polled. The short wait applies while other VMs queue.
PART_S, SHORT_PART_S = 5.0, 0.5
MOVING_S = 1.0
# Concurrent requests per host. More would queue on the host and time out.
PER_HOST, PER_HOST_WITH_DATA = 24, 4
# Limit on the total output of all guests, since the API reply is a single line.
PRINTED_BYTES_MAX = 48 * 1024 * 1024
CUT = "more was printed than can be shown"


async def run_in_guests(agent: AgentContext, request: Exec, progress: Progress) -> list[GuestRan]:
    """Run a shell line in each VM of `target`, which may contain `*` and `?`."""
    survey, target = await reachable_survey(agent), request.target
    where = locations(survey)
    # Skip stopped VMs. VMs on unreachable hosts are included, and reported as errors.
    awake = {*known_vms(survey)} - {vm for ve in survey.ves for vm in ve.off}
    unknown: list[GuestRan] = []
    if request.vms:
        vms = list(request.vms)
    elif survey.error:
        vms = reachable_vms(survey, target)
        if vms != [target]:
            why = f"it may also mean {unseen_vms(survey)}: {survey.error}; name one VM, such as {vms[0]}"
            unknown.append(GuestRan(target, error=why))
    elif set(target) & set("*?["):
        vms = [vm for vm in known_vms(survey) if vm in awake and matches(vm, target)]
        if not vms:
            raise UnknownObject(f"no running VM matches {target}", hint="luc ps lists them")
    else:
        known = resolve_target(survey, target)
        vms = [vm for vm in known if vm in awake] or known
    places = asyncio.Semaphore(request.parallel or len(vms))
    bulky = request.data or request.binary
    hosts: dict[str, asyncio.Semaphore] = defaultdict(
        lambda: asyncio.Semaphore(PER_HOST_WITH_DATA if bulky else PER_HOST)
    )
    available_bytes = PRINTED_BYTES_MAX

    async def one(vm: str) -> GuestRan:
        nonlocal available_bytes
        async with places:
            try:
                node = where.get(vm) or host_of(survey, vm)
                ran = await run_in_guest(
                    agent,
                    vm,
                    node,
                    request.line,
                    request.timeout_s,
                    request.data,
                    hosts[node],
                    shell=request.shell,
                    piece=request.piece,
                    progress=progress,
                )
            except LucError as error:
                return GuestRan(vm, error=error.in_full)
        printed = b64encode(ran.out) if request.binary else ran.out
        out, err = (data.decode(errors="replace") for data in (printed, ran.err))
        available_bytes -= len(msgspec.json.encode((out, err)))
        if available_bytes < 0:
            return GuestRan(vm, ran.code, error=CUT)
        return GuestRan(vm, ran.code, out, err, CUT if ran.cut else "")

    return [*await asyncio.gather(*map(one, vms)), *unknown]


async def run_in_guest(
    agent: AgentContext,
    vm: str,
    node: str,
    line: str,
    timeout_s: float,
    data: bytes = b"",
    turn: asyncio.Semaphore | None = None,
    *,
    shell: Shell = "sh",
    piece: FilePiece | None = None,
    progress: Progress | None = None,
) -> Ran:
    """Run a command with `data` as stdin until it exits. Each request holds the semaphore `turn`."""
    now_s, until_s, pid, asked = asyncio.get_running_loop().time, 0.0, 0, False
    delivery = Delivery(now_s(), node)
    while True:
        if not delivery.node:
            raise OperationFailed(f"{vm} runs on no host that answers", hint="luc ps shows where it is")
        async with turn or nullcontext():
            sent_s = now_s()
            until_s = until_s or sent_s + timeout_s
            part_s = PART_S if pid and not (turn and turn.locked()) else SHORT_PART_S
            for_s = min(part_s, max(until_s - now_s(), 0.0))
            question = partial(
                RunCommand, vm=vm, line=line, pid=pid, for_s=for_s, data=data, shell=shell, piece=piece
            )
            answer = await call(
                agent, address(delivery.node, HOST), question, for_s + 2 * COMMAND_MARGIN_S, check=False
            )
        assert isinstance(answer, Executed)
        if delivery.repeats(answer):
            await wait_to_repeat(delivery, vm, answer, progress)
            until_s += now_s() - sent_s  # the guest did not run
        elif answer.ran is None:
            error = from_wire(answer.kind, answer.error)
            moved = isinstance(error, UnknownObject) and not asked
            if not (pid or moved) or isinstance(error, ResultLost) or now_s() > until_s:
                raise error
            asked = True
            # The VM may be migrating. The command continues on its new host.
            await asyncio.sleep(MOVING_S)
            delivery.node = locations(await reachable_survey(agent)).get(vm, delivery.node)
        elif answer.ran.code is not None:
            return answer.ran
        elif now_s() > until_s:
            raise Unreachable(f"the command has not ended within {timeout_s:g} s, and continues in the guest")
        else:
            pid, line, data = answer.ran.pid, "", b""

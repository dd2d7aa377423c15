"""Runs one health check of a guest, from any host."""

from __future__ import annotations

import asyncio
from functools import partial

from lucos.actors import address
from lucos.actors.ports import Ping
from lucos.agent.guests.port_forward import Called, call_from
from lucos.common.errors import Busy, LucError
from lucos.control.calls import call
from lucos.control.components import AgentComponents
from lucos.control.guest_commands import run_in_guest
from lucos.hostnet.vm_connections import http_request, is_http_success
from lucos.model import VmSpec
from lucos.model.ve.update import AGENT, EXEC, HealthCheck
from lucos.resources.messages import HOST

CHECK_S = 20.0
_SHOWN_MAX = 120


async def probe_guest(agent: AgentComponents, vm: VmSpec, node: str, check: HealthCheck) -> str:
    """Returns the failure, or "". Raises `Busy` if other work keeps the guest from answering."""
    run = {AGENT: _ping, EXEC: _execute}.get(check.kind, _connect)
    try:
        async with asyncio.timeout(CHECK_S):
            failure = await run(agent, vm, node, check)
    except Busy:
        raise
    except TimeoutError:
        failure = f"no result within {CHECK_S:g} s"
    except (LucError, OSError) as error:
        failure = str(error)
    return failure if not failure or failure.startswith(vm.id) else f"{vm.id}: {failure}"


async def _ping(agent: AgentComponents, vm: VmSpec, node: str, _check: HealthCheck) -> str:
    answer = await call(agent, address(node, HOST), partial(Ping, vm=vm.id), CHECK_S, check=False)
    if answer.ok and not answer.port:
        raise Busy(f"{vm.id} is busy")
    return "" if answer.ok else "its guest agent does not answer"


async def _execute(agent: AgentComponents, vm: VmSpec, node: str, check: HealthCheck) -> str:
    ran = await run_in_guest(agent, vm.id, node, check.command, CHECK_S, shell="any")
    if ran.code == 0:
        return ""
    last_line = (ran.err.strip() or ran.out.strip()).rpartition(b"\n")[2]
    return f"its command exited with {ran.code}" + (f": {_shown(last_line)}" if last_line else "")


async def _connect(agent: AgentComponents, vm: VmSpec, node: str, check: HealthCheck) -> str:
    if vm.interface is None:
        return "it is not on a VE network"
    stream = await call_from(agent, node, Called(vm.id, vm.interface, check.port))
    try:
        if not check.path:
            return ""
        await stream.write(http_request(vm.interface.addresses[0].partition("/")[0], check.path))
        status = (await stream.read()).partition(b"\r\n")[0]
        return "" if is_http_success(status) else f"GET {check.path} returned {_shown(status)}"
    finally:
        await stream.close()


def _shown(output: bytes) -> str:
    """A guest must not write control characters to a terminal."""
    return repr(output[:_SHOWN_MAX].decode(errors="replace"))

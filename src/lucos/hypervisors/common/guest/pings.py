"""Asks guests for a sign of life: the mini guest on its own port, any other through qemu-guest-agent."""

from __future__ import annotations

from contextlib import suppress
from functools import partial

from lucos.actors.ports import AGENT_PORT, MINI_PORT, Ping, Pinged
from lucos.common.errors import Unreachable
from lucos.hypervisors.common.guest.agent import SYNC_S, Guests, NoAgent, NoAnswer, Rejected
from lucos.hypervisors.common.guest.channels import ask_guest


async def ping(request: Ping, agents: Guests) -> Pinged:
    """Ping a guest. Raises a `LucError` if a missing answer may not be the guest's fault."""
    vm, answer = request.vm, partial(Pinged, request.call_id)
    port = await agents.open_port(vm)
    if not port:
        return answer(False)
    try:
        if port == MINI_PORT:
            await ask_guest(await agents.mini_socket(vm), vm, "ping", request.for_s)
        else:
            with suppress(Rejected):
                await agents.ask(vm, "guest-ping", timeout_s=SYNC_S)
        return answer(True, port=port)
    except NoAgent:
        return answer(False)
    except NoAnswer as error:
        if not error.timed_out:
            raise
    except Unreachable:
        if port != MINI_PORT:
            raise
    # The mini guest's workload continues during a hang, so its I/O proves nothing.
    io_count, run_delay_s = await agents.activity(vm, with_io=port == AGENT_PORT)
    return answer(False, port=port, io_count=io_count, run_delay_s=run_delay_s)

"""Asks guests for a sign of life: the mini guest on its own port, any other through qemu-guest-agent."""

from __future__ import annotations

from contextlib import suppress
from functools import partial
from typing import Any
from xml.etree import ElementTree

from lucos.actors.ports import AGENT_PORT, MINI_PORT, Ping, Pinged
from lucos.errors import Refused, Unreachable
from lucos.hypervisors.libvirt.guest.agent import SYNC_S, GuestAgents, NoAgent, NoAnswer, Rejected, is_open
from lucos.hypervisors.libvirt.guest.channels import ask_guest
from lucos.hypervisors.libvirt.qemu_processes import Processes
from lucos.hypervisors.libvirt.xml.domain import guest_socket
from lucos.hypervisors.settings import HypervisorSettings


async def ping(request: Ping, agents: GuestAgents, settings: HypervisorSettings) -> Pinged:
    """Raises a `LucError` if something other than the guest may be why no answer came."""
    vm, answer = request.vm, partial(Pinged, request.call_id)
    xml = await agents.on_domain(vm, lambda domain: domain.XMLDesc())
    port = next((port for port in (MINI_PORT, AGENT_PORT) if is_open(xml, port)), "")
    if not port:
        return answer(False)
    try:
        if port == MINI_PORT:
            await ask_guest(settings.seen_from_here(guest_socket(xml)), vm, "ping", request.for_s)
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

    def missed(domain: Any) -> Pinged:
        processes = Processes(settings)
        if processes.is_frozen(domain):
            raise Refused(f"{vm} is frozen: this host has no lease")
        # The mini guest's workload goes on when it hangs.
        io_count = _io_count(domain, xml) if port == AGENT_PORT else 0
        return answer(False, port=port, io_count=io_count, run_delay_s=processes.run_delay_s(domain))

    return await agents.on_domain(vm, missed)


def _io_count(domain: Any, xml: str) -> int:
    reads, _, writes, _, _ = domain.blockStats("")
    cards = ElementTree.fromstring(xml).iterfind("devices/interface/target[@dev]")
    return int(reads + writes + sum(domain.interfaceStats(card.get("dev"))[5] for card in cards))

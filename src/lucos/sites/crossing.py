"""Carries the streams of a live migration over the site link, from the source host to the target host."""

from __future__ import annotations

import asyncio
from contextlib import suppress

import msgspec

from lucos.actors.crossing import Crossing, SendVm
from lucos.actors.ports import HYPERVISOR
from lucos.common.errors import UnknownObject, Unreachable
from lucos.common.retries import Attempts
from lucos.common.streams import ByteStream, closed_on_error
from lucos.control.agent import AgentContext
from lucos.control.federation.link import LINK_OFFSET, decode, tolerate_outage
from lucos.control.federation.service import CALL_S, Sites
from lucos.control.queries.trackers import member_of
from lucos.disks.migration.tunnel import OUTAGE_S
from lucos.hypervisors.adapters import Hypervisor
from lucos.hypervisors.libvirt.adapter import LibvirtHypervisor
from lucos.hypervisors.libvirt.crossing.crossings import Opening
from lucos.model.host_port import at_port
from lucos.resources.messages import HANDOVER
from lucos.sites.handover.messages import ArrivalBroken

STREAM, LOCATE = "crossing.stream", "crossing.locate"
REDIAL_PAUSE_S, REDIAL_S = 1.0, 15.0


def link_crossings(agent: AgentContext, sites: Sites, hypervisor: Hypervisor) -> None:
    async def locate(_peer: str, host: str) -> str:
        if (member := await member_of(agent, host)) is None:
            raise UnknownObject(f"the site {sites.name} has no host {host!r}")
        return at_port(member.address, member.transport_port + LINK_OFFSET)

    async def dial(request: SendVm) -> ByteStream:
        address = request.address or await sites.call(request.cell, LOCATE, request.host, str)
        return await sites.open(request.cell, STREAM, address, resumable=True)

    async def redial(request: SendVm) -> ByteStream:
        """A stream survives a router's reconnect only once it is open."""
        async for _ in Attempts(REDIAL_PAUSE_S, REDIAL_S):
            with suppress(Unreachable):
                return await dial(request)
        return await dial(request)

    async def connect(request: SendVm, opening: Opening) -> ByteStream:
        stream = await redial(request)
        tolerate_outage(stream, OUTAGE_S)
        async with closed_on_error(stream):
            await stream.write(msgspec.json.encode(opening))
        return stream

    async def accept(peer: str, stream: ByteStream) -> None:
        async with asyncio.timeout(CALL_S):
            opening = decode(await stream.read(), Opening)
        tolerate_outage(stream, OUTAGE_S)
        await crossings.accept(peer, opening, stream)

    def broken(vm: str, crossing: Crossing) -> None:
        agent.runtime.deliver(HANDOVER, ArrivalBroken(vm, crossing.key, crossing.source), HYPERVISOR)

    sites.answer(LOCATE, str, locate)
    if isinstance(hypervisor, LibvirtHypervisor):
        crossings = hypervisor.crossings
        crossings.connect, crossings.on_broken = connect, broken
        sites.serve(STREAM, accept)

"""Finds out whether other cells can dial this cell, and publishes the result in its directory entry."""

from __future__ import annotations

from contextlib import suppress

import msgspec

from lucos.api.answers import Finding, Status
from lucos.cluster.site_entry import publish
from lucos.common.errors import LucError, Unreachable
from lucos.common.plain import listed
from lucos.common.retries import Attempts
from lucos.common.streams import ByteStream, closed_after
from lucos.control.agent import AgentContext
from lucos.control.federation.link import ends_of, read_message
from lucos.control.federation.relay import answer_within, own_address
from lucos.control.federation.routes import RELAYS, Reach, after_probe
from lucos.control.federation.service import CALL_S, Sites

PROBE = "probe"


class Probe(msgspec.Struct, frozen=True):
    """`source` is the connection's source address before any NAT. The asking host listens at `address`."""

    source: str
    address: str


async def probe(agent: AgentContext, sites: Sites, peer: str) -> None:
    """Ask `peer` to dial back. Needs the CA key."""
    async with answer_within(3 * CALL_S), closed_after(await sites.open(peer, PROBE)) as stream:
        await stream.write(msgspec.json.encode(Probe(ends_of(stream).local, own_address(agent))))
        await stream.finish()
        reach = await read_message(stream, Reach)
    own = sites.cells[sites.name]
    if after_probe(own, sites.others, sites.primary, peer, reach) != own:
        await publish(agent, own, lambda cell: after_probe(cell, sites.others, sites.primary, peer, reach))
        await sites.refresh()


async def check_new_link(agent: AgentContext, sites: Sites, dialled: str) -> list[str]:
    """Wait until a new cell can be called. Returns text for the user, as an error would lose the token."""
    fix = f"open or forward {dialled} (TCP); the sites then connect by themselves"
    try:
        await probe(agent, sites, sites.primary)
    except Unreachable as error:
        return [f"warning: {error.message}\n{fix}"]
    except LucError:
        return [f"if {sites.primary} cannot dial this host, run luc cluster upgrade there, so that it relays"]
    if not sites.cells[sites.name].relayed:
        return []
    async for _ in Attempts(0.1, CALL_S):
        if sites.relays.attached:
            return [f"other sites cannot dial {sites.name}, and reach it through relays"]
    return [f"warning: {sites.name} needs a relay, and none answers\n{fix}"]


def examine_relays(agent: AgentContext, sites: Sites) -> list[Finding]:
    if not (sites.federated and sites.cells[sites.name].relayed):
        return []
    attached, found = sites.relays.attached, []
    if attached:
        relays = listed(f"{relay.site} ({relay.address})" for relay in sorted(attached))
        found.append(Finding(agent.node, "sites", Status.OK, f"other sites reach this host through {relays}"))
    for relay, why in sorted(sites.relays.failing.items()) if len(attached) < RELAYS else ():
        fix = f"check this site's uplink, and that {relay.address} (TCP) is open and upgraded"
        found.append(
            Finding(agent.node, "sites", Status.WARNING, f"lost a relay in {relay.site}: {why}", fix)
        )
    return found


async def answer_probe(sites: Sites, peer: str, stream: ByteStream) -> None:
    cell, source = sites.cells[peer], ends_of(stream).remote
    async with answer_within(CALL_S):
        request = await read_message(stream, Probe)
    is_translated = source != request.source if source else cell.hidden
    reach = Reach.NAT if is_translated else Reach.BLOCKED
    if not (cell.hidden and is_translated):
        with suppress(Unreachable):
            await (await sites.relays.dial(cell, request.address if cell.hidden else "")).close()
            reach = Reach.DIRECT
    await stream.write(msgspec.json.encode(reach))

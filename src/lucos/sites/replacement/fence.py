"""Stops all VEs of a replaced cell that returns. Any cell can show it the admin's signature."""

from __future__ import annotations

import asyncio
from functools import partial

import msgspec

from lucos.access.orders import managed
from lucos.access.site_login import deciding_signer_of
from lucos.api.auth.signing import Proof
from lucos.api.requests.backups import SignedOrder
from lucos.common.clock import unix_s
from lucos.common.errors import LucError
from lucos.common.plain import listed
from lucos.control.components import AgentComponents
from lucos.control.context import Context
from lucos.control.federation.link import decode
from lucos.environments.messages import ManageVms
from lucos.environments.records.ves import VES
from lucos.environments.workflows.terminate import has_ended
from lucos.model import Event, VeState
from lucos.model.events import EventKind
from lucos.registry.table import Table
from lucos.sites.copies.origin import own_context
from lucos.sites.shared.endorsements import has_lapsed, learn_keys
from lucos.sites.shared.entries import access_in, admin_keys, encoded, entry
from lucos.sites.shared.horizon import endorsed_keys, horizons_s
from lucos.sites.shared.log import Entries
from lucos.sites.shared.replication import ABOUT_CELL, commit, without_rejections
from lucos.sites.shared.store import require_copy, with_trouble

SERVICE, PURPOSE = "replacement.order", "site replacement"
REPLACED_CELL = "replaced-cell/"

FENCED = Table("sites/fenced", float)
"""When this cell stopped its VEs. That happens once, so that an admin can start one to save its data."""


def signed_entry(context: Context, name: str, number: int) -> Entries:
    time_s = unix_s()
    proof = deciding_signer_of(context).sign(PURPOSE, _signed_bytes(name, number, time_s))
    return encoded(REPLACED_CELL, {str(number): SignedOrder(time_s, msgspec.json.encode(proof))})


def _signed_bytes(name: str, number: int, time_s: float) -> bytes:
    return msgspec.json.encode((name, number, time_s))


class Notice(msgspec.Struct, frozen=True):
    order: SignedOrder | None = None


async def notice_for(agent: AgentComponents, peer: str, _request: None) -> Notice:
    log = (await require_copy(agent)).log
    return Notice(entry(log.entries, f"{REPLACED_CELL}{agent.sites.number_of(peer)}", SignedOrder))


async def stop_if_replaced(agent: AgentComponents, cell: str) -> None:
    """Ask a cell that refuses this one. Its certificate alone stops no VM."""
    sites, log = agent.sites, (await require_copy(agent)).log
    notice = await sites.call(cell, SERVICE, None, Notice)
    if not notice.order:
        return
    signed = _signed_bytes(sites.name, sites.number_of(sites.name), notice.order.time_s)
    in_sync_s = max((await horizons_s(agent)).values())
    proof = decode(notice.order.proof, Proof)
    await learn_keys(agent, cell)
    keys = {*admin_keys(access_in(log.entries), in_sync_s), *await endorsed_keys(agent, log)}
    names = [ve.name for ve in await VES.values(agent) if ve.state is not VeState.STOPPED]
    if has_lapsed(proof, in_sync_s) or not any(proof.matches(key, PURPOSE, signed) for key in keys):
        why = f"{cell} reports without a valid signature that another server has replaced this site"
        why = f"{why}; if that is true, luc stop each VE here: {listed(names, 5)}" if names else ""
        await commit(agent, lambda copy: with_trouble(copy, ABOUT_CELL + cell, why))
    elif all(await asyncio.gather(*(_stop(agent, name) for name in names))):
        await commit(agent, without_rejections)
        await FENCED.put(agent, "", unix_s())
        text = "another server has replaced this site, so its VEs are stopped; their disks stay"
        agent.events.record(Event(unix_s(), agent.node, EventKind.WARNING, sites.name, text))


async def _stop(agent: AgentComponents, name: str) -> bool:
    try:
        outcomes = await managed(own_context(agent), partial(ManageVms, verb="finish", target=name), {name})
    except LucError:
        return False
    return all(map(has_ended, outcomes))

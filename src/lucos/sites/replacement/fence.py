"""Stops all VEs of a replaced cell that returns. Any cell can show it the admin's signature."""

from __future__ import annotations

import asyncio
from functools import partial
from typing import Annotated

import msgspec

from lucos.access.orders import managed
from lucos.access.site_login import deciding_signer_of
from lucos.api.auth.signing import Proof
from lucos.api.requests.backups import SignedOrder
from lucos.common.clock import unix_s
from lucos.common.errors import LucError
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
from lucos.sites.shared.entries import TOKEN, TOKEN_KEY, access_in, admin_keys, encoded, entry
from lucos.sites.shared.horizon import horizons_s
from lucos.sites.shared.log import CHANGES_MAX, Entries, Position, Signed, edited
from lucos.sites.shared.log import PURPOSE as CHANGE
from lucos.sites.shared.replica import BACKDATED_MAX_S, is_grant
from lucos.sites.shared.store import require_copy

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
    """`grants` made admin tokens, and lead to a signer that is newer than the loss. They have no secret."""

    order: SignedOrder | None = None
    grants: Annotated[tuple[Signed, ...], msgspec.Meta(max_length=CHANGES_MAX)] = ()


async def notice_for(agent: AgentComponents, peer: str, known: Position) -> Notice:
    log = (await require_copy(agent)).log
    order = entry(log.entries, f"{REPLACED_CELL}{agent.sites.number_of(peer)}", SignedOrder)
    if not order:
        return Notice()
    later = (it for it in (*log.grants, *log.changes) if it.position > known and is_grant(it))
    grants = [it for it in later if all(key.startswith((TOKEN, TOKEN_KEY)) for key in it.change.edits)]
    return Notice(order, (*grants[:CHANGES_MAX],))


def _signer_keys(entries: Entries, grants: tuple[Signed, ...], in_sync_s: float) -> set[bytes]:
    keys = {*admin_keys(access_in(entries), in_sync_s)}
    for signed in grants:
        if signed.proof and any(signed.proof.matches(key, CHANGE, signed.payload.encode()) for key in keys):
            entries = edited(entries, signed.change.edits)
            keys.update(admin_keys(access_in(entries), in_sync_s))
    return keys


async def stop_if_replaced(agent: AgentComponents, cell: str) -> None:
    """Ask a cell that refuses this one. Its certificate alone stops no VM."""
    sites, log = agent.sites, (await require_copy(agent)).log
    notice = await sites.call(cell, SERVICE, log.head, Notice)
    if not notice.order:
        return
    signed = _signed_bytes(sites.name, sites.number_of(sites.name), notice.order.time_s)
    in_sync_s = max((await horizons_s(agent)).values())
    proofs = [proof := decode(notice.order.proof, Proof), *(it.proof for it in notice.grants if it.proof)]
    if any(it.delegation and it.delegation.expires_s < in_sync_s - BACKDATED_MAX_S for it in proofs):
        return
    if not any(
        proof.matches(key, PURPOSE, signed) for key in _signer_keys(log.entries, notice.grants, in_sync_s)
    ):
        return
    names = [ve.name for ve in await VES.values(agent) if ve.state is not VeState.STOPPED]
    if all(await asyncio.gather(*(_stop(agent, name) for name in names))):
        await FENCED.put(agent, "", unix_s())
        text = "another server has replaced this site, so its VEs are stopped; their disks stay"
        agent.events.record(Event(unix_s(), agent.node, EventKind.WARNING, sites.name, text))


async def _stop(agent: AgentComponents, name: str) -> bool:
    try:
        outcomes = await managed(own_context(agent), partial(ManageVms, verb="finish", target=name), {name})
    except LucError:
        return False
    return all(map(has_ended, outcomes))

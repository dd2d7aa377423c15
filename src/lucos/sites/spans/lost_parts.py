"""Stops the part of a site that returns after `--lost`, because its VMs may run elsewhere by then."""

from __future__ import annotations

from contextlib import suppress

import msgspec
from msgspec.structs import replace

from lucos.access.site_login import deciding_signer_of
from lucos.api.requests import Stop
from lucos.common.clock import unix_s
from lucos.common.errors import LucError
from lucos.control.components import AgentComponents
from lucos.control.context import Caller, Context, Permission, drop_event
from lucos.environments.records.spans import LEFT_SPANS, SPANS, LeftSpans, Span, before_rename
from lucos.environments.records.ves import VES
from lucos.model import Event
from lucos.model.events import EventKind
from lucos.model.ve.span import SpanChange
from lucos.registry import client
from lucos.sites.shared.horizon import check_admin, check_verdict
from lucos.sites.spans.coordinator import ask
from lucos.sites.spans.records import LOSSES, Loss, SignedLoss
from lucos.sites.unfenced import warn_if_unfenced

SERVICE, PURPOSE = "spans.lost", "lost part"


async def declare_lost(context: Context, span: Span, site: str) -> None:
    loss = Loss(site, span.ve.name, span.id, unix_s())
    proof = deciding_signer_of(context).sign(PURPOSE, payload := msgspec.json.encode(loss))
    await check_admin(context.agent, proof, PURPOSE, payload)
    await LOSSES.update(context.agent, loss.name, lambda _: SignedLoss(loss, proof, span.revision))
    await warn_if_unfenced(context, site, is_final=True, is_new_order=site not in context.agent.sites.cells)


async def stands(agent: client.Caller, loss: Loss) -> bool:
    """False if the drop has failed, or was undone."""
    span = await SPANS.get(agent, loss.ve)
    return not (span and loss.site in span.members)


async def confirm(agent: AgentComponents, signed: SignedLoss) -> None:
    """Forget a loss once its site has stopped the part."""
    with suppress(LucError):  # the next contact tries again
        if await agent.sites.call(signed.loss.site, SERVICE, signed, bool):
            await LOSSES.update(agent, signed.loss.name, lambda now: None if now == signed else now)


async def _span_of(agent: client.Caller, loss: Loss) -> Span | None:
    """After half a rename, the two sites know the VE by different names."""
    named = await SPANS.get(agent, loss.ve)
    if named and named.id == loss.span_id:
        return named
    renaming = (it for it in await SPANS.values(agent) if it.pending is SpanChange.RENAME)
    return next((it for it in renaming if it.id == loss.span_id), named)


async def stop_part(
    agent: AgentComponents, issuer: str, signed: SignedLoss, *, relayed: bool = False
) -> bool:
    """Returns whether nothing is left to do. A peer's certificate alone stops no VM."""
    loss, here = signed.loss, agent.sites.name
    last = await LOSSES.get(agent, loss.name)
    if loss.site != here or (last and last.loss.time_s >= loss.time_s):
        return True
    span = await _span_of(agent, loss)
    name = span.ve.name if span else loss.ve
    judged_as, own = issuer, await LOSSES.get(agent, f"{issuer}/{name}")
    is_another = span and span.id != loss.span_id
    if span and issuer in span.members:
        has_changed = before_rename(span.revision) != before_rename(signed.revision)
        if is_another or (relayed and has_changed):  # this site may be a member again
            return True
    elif own and own.loss.span_id == loss.span_id and not is_another:
        # Each site has dropped the other. The first verdict wins, unless its credential is revoked here.
        if (own.loss.time_s, here) < (loss.time_s, issuer):
            return False
        judged_as = here
    elif not (name := (await LEFT_SPANS.get(agent) or LeftSpans()).ve_for(loss.span_id, issuer)):
        return True
    await check_verdict(agent, judged_as, signed.proof, PURPOSE, msgspec.json.encode(loss), loss.time_s)
    if (part := await VES.get(agent, name)) and part.renaming:  # the rename starts its VMs again
        return False
    if part and part.on:
        context = Context(agent, Caller(f"site:{issuer}", None, frozenset(Permission)), drop_event)
        if not all(each.ok for each in await ask(context, here, Stop(name))):
            return False
    if span and span.moving:  # a VM may still arrive
        return False
    await LOSSES.update(agent, loss.name, lambda _: replace(signed, revision=span.revision if span else ""))
    text = f"stopped here, because an admin has declared {here} lost in {issuer}; the disks stay"
    agent.events.record(Event(unix_s(), agent.node, EventKind.WARNING, name, text))
    return True

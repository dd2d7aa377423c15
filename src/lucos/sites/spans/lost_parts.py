"""Stops the part of a site that returns after `--lost`, because its VMs may run elsewhere by then."""

from __future__ import annotations

from contextlib import suppress

import msgspec

from lucos.access.records import ACCESS, Access
from lucos.access.signatures import verify
from lucos.access.site_login import signer_of
from lucos.api.requests import Stop
from lucos.api.web import Role
from lucos.common.clock import unix_s
from lucos.common.errors import Forbidden, LucError
from lucos.control.components import AgentComponents
from lucos.control.context import Caller, Context, Permission, drop_event
from lucos.control.controller import Controller
from lucos.environments.records.spans import SPANS, Span
from lucos.environments.records.ves import VES
from lucos.model import Event
from lucos.model.events import EventKind
from lucos.sites.shared.replica import BACKDATED_MAX_S
from lucos.sites.spans.coordinator import ask
from lucos.sites.spans.records import LOSSES, Loss, SignedLoss

SERVICE, PURPOSE = "spans.lost", "lost part"


async def declare_lost(context: Context, span: Span, site: str) -> None:
    loss = Loss(site, span.ve.name, span.id, unix_s())
    signed = SignedLoss(loss, signer_of(context).sign(PURPOSE, msgspec.json.encode(loss)))
    await LOSSES.update(context.agent, loss.name, lambda _: signed)


class LostParts(Controller):
    name = "site-lost-parts"
    period_s = 86_400.0

    def __init__(self, agent: AgentComponents) -> None:
        super().__init__()
        self._agent = agent
        agent.sites.answer(SERVICE, SignedLoss, self._stop_part)
        agent.sites.on_contact.append(self._tell)

    async def step(self) -> None:
        for signed in await LOSSES.values(self._agent) if self._agent.sites.directory.removed else ():
            if signed.loss.site in self._agent.sites.directory.removed.values():
                await LOSSES.delete(self._agent, signed.loss.name)

    async def _tell(self, cell: str) -> None:
        agent = self._agent
        for signed in map(LOSSES.value, await LOSSES.records(agent, f"{cell}/")):
            span = await SPANS.get(agent, signed.loss.ve)
            if not (span and cell in span.members):  # else the drop has failed, or was undone
                with suppress(LucError):  # the next contact tries again
                    if await agent.sites.call(cell, SERVICE, signed, bool):
                        await LOSSES.delete(agent, signed.loss.name)

    async def _stop_part(self, peer: str, signed: SignedLoss) -> bool:
        """Returns whether nothing is left to do. The peer's certificate alone stops no VM."""
        agent, loss = self._agent, signed.loss
        span, last = await SPANS.get(agent, loss.ve), await LOSSES.get(agent, loss.name)
        if not (span and span.id == loss.span_id and peer in span.members and loss.site == agent.sites.name):
            return True
        if last and last.loss.time_s >= loss.time_s:
            return True
        access, at_s = await ACCESS.get(agent) or Access(), max(loss.time_s, unix_s() - BACKDATED_MAX_S)
        user, role, _ = verify(access, signed.proof, PURPOSE, msgspec.json.encode(loss), at_s)
        if role != Role.GOVERN:
            raise Forbidden(f"{user} is no admin")
        if (part := await VES.get(agent, loss.ve)) and part.on:
            context = Context(agent, Caller(user, None, frozenset(Permission)), drop_event)
            if not all(each.ok for each in await ask(context, loss.site, Stop(loss.ve))):
                return False
        if span.moving:  # a VM may still arrive
            return False
        await LOSSES.update(agent, loss.name, lambda _: signed)
        text = f"stopped here, because {user} has declared {loss.site} lost in {peer}; the disks stay"
        agent.events.record(Event(unix_s(), agent.node, EventKind.WARNING, loss.ve, text))
        return True

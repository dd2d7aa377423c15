"""Asks the other sites who has a name now. Like a summary, the answer needs no login."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from contextlib import suppress
from functools import partial
from typing import Annotated

import msgspec

from lucos.common.errors import LucError
from lucos.common.tasks import successes
from lucos.control.calls import call
from lucos.control.components import AgentComponents
from lucos.control.federation.summary import OUTAGES, last_known
from lucos.environments.context import ACTION_TIMEOUT_S
from lucos.environments.messages import ENVIRONMENTS
from lucos.environments.name_lookup import ve_of
from lucos.environments.records.checkpoints import CHECKPOINTS
from lucos.environments.records.spans import SPANS, Span
from lucos.environments.records.undo_log import UNDO
from lucos.environments.records.ves import VES
from lucos.environments.workflows.parts import LeaveSpan
from lucos.model import VirtualEnvironment
from lucos.model.ve.span import MEMBERS_MAX
from lucos.sites.copies.records import PROTECTED
from lucos.sites.exchange import CALLS_MAX
from lucos.sites.names.subjects import Kind, Subject
from lucos.sites.networks.hooks import spans_changed
from lucos.volumes.records import DISKS

FIND = "names.find"
ANSWER_S = 3.0


class Match(msgspec.Struct, frozen=True):
    """A VE that has the name, or a VM of that name. `ve` is empty for a data disk."""

    ve: str
    owner: str
    span_id: str = ""
    members: Annotated[tuple[str, ...], msgspec.Meta(max_length=MEMBERS_MAX)] = ()
    is_empty: bool = False
    """Its VMs have migrated to another site, or were recovered there."""


Matches = dict[str, list[Match]]
"""By site."""


def serve_names(agent: AgentComponents) -> None:
    agent.sites.answer(FIND, Subject, lambda _peer, subject: matches_here(agent, subject))
    agent.sites.on_contact.append(partial(_leave_abandoned, agent))


async def matches_here(agent: AgentComponents, subject: Subject) -> list[Match]:
    found = [] if subject.kind is Kind.DISK else await _matching_ves(agent, subject)
    if found or subject.kind not in (Kind.DISK, Kind.ANY):
        return found
    disks = await DISKS.values(agent)
    return [Match("", it.owner) for it in disks if it.disk.name.lower() == subject.name.lower()]


async def _matching_ves(agent: AgentComponents, subject: Subject) -> list[Match]:
    exact = await VES.get(agent, ve_of(subject.name))
    ves = [exact] if exact else await VES.values(agent)
    spans = {ve.name: span for ve in ves if ve.is_part and (span := await SPANS.get(agent, ve.name))}
    stopped = [ve.name for ve in ves if ve.reliability.standby and not ve.on]
    recovered = {
        name for name in stopped for it in await PROTECTED.values(agent, f"{name}/") if it.superseded
    }

    def match(ve: VirtualEnvironment) -> Match:
        if span := spans.get(ve.name):
            return Match(ve.name, ve.owner, span.id, span.members, not (ve.vms or span.moving))
        return Match(ve.name, ve.owner, is_empty=ve.name in recovered)

    def has_vm(ve: VirtualEnvironment) -> bool:
        return subject.is_short_for(vm.id for vm in ve.vms)

    return (
        [match(ve) for ve in ves if subject.is_in(ve.name)]
        or [match(ve) for ve in ves if has_vm(ve)]
        or [match(ve) for ve in ves if ve.name in spans and has_vm(spans[ve.name].ve)]
    )


async def ask_sites(agent: AgentComponents, subject: Subject) -> Matches:
    """The answers of other sites. Sites with a known outage are waited for only if no other has the name."""
    lost = {outage.cell for outage in await OUTAGES.values(agent)}
    found = await _ask(agent, subject, [site for site in agent.sites.others if site not in lost])
    return found if any(found.values()) else found | await _ask(agent, subject, sorted(lost))


async def _ask(agent: AgentComponents, subject: Subject, sites: Sequence[str]) -> Matches:
    ask = partial(agent.sites.call, service=FIND, request=subject, kind=list[Match], timeout_s=ANSWER_S)
    return await successes(sites, ask, CALLS_MAX)


async def last_matches(agent: AgentComponents, subject: Subject, sites: Iterable[str]) -> Matches:
    """From the stored summaries, for sites that are unreachable or run 0.4.0."""
    return {
        site: [
            Match(vm.ve, vm.owner)
            for vm in state.summary.vms
            if subject.is_in(vm.ve) or subject.is_short_for([vm.id])
        ]
        for site, state in (await last_known(agent, sites)).items()
        if state.summary
    }


async def _leave_abandoned(agent: AgentComponents, peer: str) -> None:
    """Delete the empty parts of VEs that have dropped this site while it was unreachable."""
    for span in await SPANS.values(agent):
        with suppress(LucError):
            if peer in span.members and await _is_empty(agent, span) and await _is_abandoned(agent, span):
                leave = partial(LeaveSpan, ve=span.ve.name, revision=span.revision, vms=(), by_itself=True)
                await call(agent, ENVIRONMENTS, leave, ACTION_TIMEOUT_S)
                spans_changed(agent)


async def _is_empty(agent: AgentComponents, span: Span) -> bool:
    if span.pending or span.moving or ((part := await VES.get(agent, span.ve.name)) and part.vms):
        return False
    if span.deleted and await UNDO.records(agent, f"{span.ve.name}/"):
        return False
    return all(each.void for each in await CHECKPOINTS.values(agent, f"{span.ve.name}/"))


async def _is_abandoned(agent: AgentComponents, span: Span) -> bool:
    here = agent.sites.name
    others = [site for site in span.members if site != here]
    answers = await _ask(agent, Subject(span.ve.name, Kind.VE), others)
    sharing = [
        it for found in answers.values() for it in found if it.span_id == span.id and here in it.members
    ]
    return len(sharing) < len(answers) == len(others) and all(each.is_empty for each in sharing)

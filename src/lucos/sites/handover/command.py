"""`luc migrate` to another autonomous site. The site where the user typed coordinates, as only it can sign.

1. Each source describes its VMs, and the target checks all of them. Nothing has changed yet.
2. The target gets the images, and all members record the span. A new span is temporary.
3. Each source hands its VMs over, one by one. If one fails, those that have moved return.
4. A temporary span ends by itself, also if the coordinator dies: see `ending`.
"""

from __future__ import annotations

import asyncio
import dataclasses
from collections.abc import Collection, Mapping
from contextlib import suppress
from hashlib import sha256

from msgspec.structs import replace

from lucos.access.owners.stock import images_in
from lucos.api import requests
from lucos.api.requests import AddSite, CheckPart, DescribePart, GetPart, Migrate, RecordPart, SendPart
from lucos.common.clock import now_s
from lucos.common.errors import LucError, OperationFailed, Refused, Stale, UnknownObject, Unreachable
from lucos.common.plain import listed
from lucos.common.tasks import running
from lucos.control.context import Context
from lucos.control.journal import Cancellation
from lucos.control.orders import until_abort
from lucos.control.queries.trackers import survey_of
from lucos.control.queries.vjobs import vjobs_of
from lucos.environments.accounts import ACCOUNTS
from lucos.environments.messages import Surveyed
from lucos.environments.name_lookup import host_of, resolve_vm, unknown, ve_of
from lucos.environments.records.spans import check_divisible, check_movable, is_tied_to_site, unfinished
from lucos.environments.records.ves import VES
from lucos.model import Outcome, VirtualEnvironment, VmState
from lucos.model.ve.departure import Departure
from lucos.model.ve.span import PartState, PartVm, SpanChange
from lucos.model.vm.durability import standby_of
from lucos.model.vm.near import site_in
from lucos.model.vm.volume import may_be_volume
from lucos.sites.copies.approval import approve_or_warn, standby_after_move
from lucos.sites.handover.admission import lacks_generation_ids
from lucos.sites.handover.arrival import brings_quota
from lucos.sites.handover.departure import describe, is_as_recorded
from lucos.sites.shared.quotas import follow_usage
from lucos.sites.spans.coordinator import (
    SETTLING_S,
    Parts,
    SpanChanged,
    ask,
    ask_each,
    next_revision,
    owners_of,
    reaches,
    read_parts,
    revision_of,
    span_of,
    try_each,
)
from lucos.sites.spans.images import check_members, copy_images
from lucos.sites.spans.members import undo_addition, unfinished_work, with_span

POLL_S = 2.0


async def between_sites(context: Context, request: Migrate) -> SiteMigration | None:
    """None for a migration within this cell."""
    agent, (home, _, name) = context.agent, request.vm.rpartition("/")
    if home:
        home = agent.sites.cell_of(home).name
        return SiteMigration(context, home, replace(request, vm=await _full_name(context, home, name)))
    if not (site := await _site_in(context, request.node)):
        return None
    part, span = await VES.get(agent, name), await span_of(context, name)
    if not part or (len(part.vms) == 1 and (not span or len(span.ve.vms) == 1)):
        if agent.sites.cell_of(site).name == agent.sites.name and (not part or part.on):
            return None
        if not part and ve_of(name) in await vjobs_of(context):
            why = f"{ve_of(name)} is a batch job, and each site has its own queue"
            raise Refused(why, hint=f"luc --site {site} job submit runs a job there")
        name = part.vms[0].id if part else resolve_vm(await survey_of(agent, name.rpartition(".")[0]), name)
    return SiteMigration(context, agent.sites.name, replace(request, vm=name))


async def _full_name(context: Context, site: str, name: str) -> str:
    """The name of a VE of that site, or the id of a VM. `name` may be a VM's short name."""
    if (await ask(context, site, GetPart(ve_of(name)))).span:
        return name
    ids = [row.id for row in await ask(context, site, requests.Ps())]
    if len(found := [vm for vm in ids if vm.partition(".")[2] == name]) != 1:
        raise unknown(f"VM of {site}", name, found or ids)
    return found[0]


async def _site_in(context: Context, name: str) -> str:
    """The site of HOST, SITE or SITE/HOST; "" for a host. A host's name hides a site's."""
    agent, (site, slash, _) = context.agent, name.partition("/")
    if not (agent.sites.federated and name):
        return ""
    if not slash and (name in agent.present() or await agent.roster.knows(name)):
        return ""
    try:
        agent.sites.cell_of(site)
    except UnknownObject:
        if slash:
            raise
        known = listed(sorted(agent.sites.cells), 8)
        hint = f"write SITE/HOST for a host of another site; the sites are {known}"
        raise UnknownObject(f"{name} is neither a site nor a host of {agent.sites.name}", hint=hint) from None
    return site


async def own_host(context: Context, survey: Surveyed, vm: str, destination: str) -> str:
    """The host that a destination in the own cell means."""
    if not await _site_in(context, destination):
        return destination
    site, _, host = destination.partition("/")
    if host:
        return host
    here = survey.snapshots[host_of(survey, vm)].node
    if (here.site or context.agent.sites.name).lower() != site.lower():
        raise Refused(f"{site} shares its registry with {here.name}", hint="name one of its hosts")
    return here.name


def coordinated_here(
    context: Context, request: requests.Request[object], home: str
) -> Migrate | AddSite | None:
    """The request to handle in this site, in place of one for which `home` would have to sign."""
    if isinstance(request, AddSite) and home and not (context.caller.from_site or context.caller.confined_to):
        return replace(request, ve=f"{home}/{request.ve}")
    if isinstance(request, Migrate) and home and not context.caller.from_site:
        sites = context.agent.sites
        with suppress(UnknownObject):
            home, target = sites.cell_of(home).name, sites.cell_of(request.node.partition("/")[0]).name
            if home != sites.name and (home != target or not ("." in request.vm or "/" in request.node)):
                return replace(request, vm=f"{home}/{request.vm}")
    return None


class SiteMigration:
    """One command. `request.vm` is a VM's id or a VE, of which the cell `home` has a part."""

    def __init__(self, context: Context, home: str, request: Migrate) -> None:
        self._context, self._home, self._request = context, home, request
        self._name = ve_of(request.vm)
        self._site, _, self._host = request.node.partition("/")
        self._target = context.agent.sites.cell_of(self._site).name
        self._former_hosts: dict[str, str] = {}

    async def run(self, only_from: Collection[str] = ()) -> Outcome:
        context, subject = self._context, self._request.vm
        if await self._is_recorded():
            return await self._send({self._home: {subject: self._host}})
        self._home, part = await self._part_with_vms()
        if self._home != context.agent.sites.name and not part.moves_whole:
            return await ask(context, self._home, self._request)
        if context.one_site and subject == self._name and part.vms:  # SITE/VE names one part
            only_from = only_from or [self._home]
        try:
            parts = await self._settled_parts((*(part.members or [self._home]), self._target))
        except SpanChanged:
            if self._home == self._target or not await self._have_arrived(part.vms):
                raise
            return await SiteMigration(context, self._target, self._request).run(only_from)
        owners = owners_of(parts)
        if not (vms := [vm for vm in owners if subject in (vm, self._name)]):
            raise unknown("VM", subject, owners)
        sources = {owners[vm] for vm in vms if not only_from or owners[vm] in only_from} - {self._target}
        if not sources:
            if len(vms) == 1 and not parts[self._target].stopped:
                return await ask(context, self._target, replace(self._request, vm=vms[0]))
            if self._request.node.lower() != self._target.lower():
                hint = f"within a site, name one running VM: luc migrate {vms[0]} HOST"
                raise Refused(f"{subject} is in {self._target} already", hint=hint)
            return self._already_there()
        leaving = {site: tuple(vm for vm in vms if owners[vm] == site) for site in sorted(sources)}
        try:
            return await self._move(parts, leaving)
        except (UnknownObject, Stale):  # a command that was still copying disks may have sent the VMs first
            with suppress(LucError):
                await self._settled_parts((*parts,))
            moved = {vm: parts[site].vms[vm] for site, own in leaving.items() for vm in own}
            if not await self._have_arrived(moved):
                raise
        if self._request.node.lower() == self._target.lower():
            return self._already_there()
        return await SiteMigration(context, self._target, self._request).run(only_from)

    def _already_there(self) -> Outcome:
        return Outcome(self._request.vm, True, node=self._target, note=f"it is in {self._target} already")

    async def _have_arrived(self, vms: Mapping[str, PartVm]) -> bool:
        """Whether another command has moved these VMs to the target. A namesake has other UUIDs."""
        there = (await ask(self._context, self._target, GetPart(self._name))).vms
        return bool(vms) and all(it.uuid and there.get(vm) == it for vm, it in vms.items())

    async def _move(self, parts: Parts, leaving: dict[str, tuple[str, ...]]) -> Outcome:
        context = self._context
        departures = await ask_each(context, {s: DescribePart(self._name, own) for s, own in leaving.items()})
        self._former_hosts = {vm.spec.id: vm.node or "" for each in departures.values() for vm in each.vms}
        source = min(leaving)
        whole = standby_after_move(await self._whole(parts, departures), source, self._target)
        try:
            hosts = await self._prepare(whole, parts, departures)
            if holder := standby_of(whole.reliability.standby).site:  # the transfer may outlast the login
                await approve_or_warn(context, self._target, self._name, lambda it: it == holder, source)
            outcome = await self._send(
                {s: {vm: hosts.get(vm, self._host) for vm in leaving[s]} for s in leaving}
            )
        finally:
            with suppress(LucError):
                await undo_addition(context, whole, parts, self._target)
        if whole.owner and brings_quota(context):
            await follow_usage(context, whole.owner)
        if not (outcome.ok and holder):
            return outcome
        note = f"its standby copy in {holder} starts anew: see luc info {self._target}/{self._name}"
        return replace(outcome, note="; ".join(filter(None, (outcome.note, note))))

    async def add_site(self) -> list[str]:
        """Only step 2, for a span that lasts. Returns its members."""
        context, (home, part) = self._context, await self._part_with_vms()
        if not (part.span and part.moves_whole):
            return await ask(context, home, AddSite(self._name, self._site))
        parts = await read_parts(context, self._name, (*(part.members or [home]), self._target), home=home)
        if change := unfinished_work(parts):
            raise unfinished(self._name, change)
        whole = await self._whole(parts, {home: await ask(context, home, DescribePart(self._name, ()))})
        whole = with_span(whole, temporary=False)
        check_divisible(whole, owners_of(parts))
        await copy_images(context, await check_members(context, whole, parts, home), home)
        await self._record(whole, parts, home, {})
        return [*parts]

    async def _part_with_vms(self) -> tuple[str, PartState]:
        """An empty part may not know yet that the span has gone on without it."""
        question = GetPart(self._name)
        own = await ask(self._context, self._home, question)
        if own.span and not own.vms:
            for site, part in (await try_each(self._context, dict.fromkeys(own.members, question))).items():
                if isinstance(part, PartState) and part.vms and part.span and part.span.id == own.span.id:
                    return (self._home, own) if self._home in part.members else (site, part)
        return self._home, own

    async def _is_recorded(self) -> bool:
        """Whether the target knows this VM as it is. Then no signature and no third site is needed."""
        context, vm = self._context, self._request.vm
        span = await span_of(context, self._name) if self._home == context.agent.sites.name else None
        if not span or span.pending or self._target == self._home or self._target not in span.members:
            return False
        own = (await ask(context, self._home, GetPart(self._name))).vms
        if vm not in own or (span.temporary and len(span.ve.vms) == 1):
            return False
        departure = await describe(context, self._name, [vm])
        if departure.booted or departure.vms[0].state is not VmState.RUNNING:
            return False
        if departure.ve.reliability.standby or is_tied_to_site(departure.ve, vm):
            return False
        has_quota = span.ve.owner and await ACCOUNTS.record(context.agent, span.ve.owner)
        if has_quota and await reaches(context, self._name, span.members):
            return False
        return is_as_recorded(span, departure.ve)

    async def _settled_parts(self, members: tuple[str, ...]) -> Parts:
        """Waits for a change of the whole VE. After that, the VMs move as the change has left them."""
        context, name, deadline_s = self._context, self._name, now_s() + SETTLING_S
        while True:
            parts = await read_parts(context, name, members, goes_first=True, home=self._home)
            changes = {part.pending for part in parts.values()}
            if SpanChange.REMOVE in changes:
                raise unfinished(name, SpanChange.REMOVE)
            if SpanChange.APPLY not in changes:
                return parts
            if now_s() >= deadline_s:
                await context.warn(name, unfinished(name, SpanChange.APPLY).in_full)
                return parts
            await context.progress(name, "waiting for luc apply")
            await asyncio.sleep(POLL_S)

    async def _whole(self, parts: Parts, departures: dict[str, Departure]) -> VirtualEnvironment:
        """The next revision. Another site describes only its own VMs, unless no better description exists."""
        owners, here = owners_of(parts), self._context.agent.sites.name
        base = departures.get(here) or departures[min(departures)]
        if here in owners.values() and here not in departures:
            base = await describe(self._context, self._name, ())
        for site in departures.keys() - {here}:
            _check_self_contained(site, departures[site].ve)
        specs = {vm.id: vm for vm in base.ve.vms if vm.id in owners}
        for site, departure in departures.items():
            specs |= {vm.id: vm for vm in departure.ve.vms if owners.get(vm.id) == site}
        if base.ve.name != self._name or owners.keys() - specs.keys():
            why = f"{min(departures)} has no description of all VMs of {self._name}"
            raise Refused(why, hint="luc apply with sites joins the parts")
        whole = next_revision(replace(base.ve, vms=tuple(specs.values())), parts, owners)
        assert whole.span
        if all(part.moves_whole and not part.members for part in parts.values()):
            # The same id at each attempt lets the target find the disks that have arrived before.
            uuid = max(vm.uuid for vm in whole.vms) or whole.span.id
            span_id = sha256(f"{whole.name} {uuid}".encode()).hexdigest()[:32]
            return replace(whole, span=replace(whole.span, id=span_id, temporary=True))
        return whole

    async def _prepare(
        self, whole: VirtualEnvironment, parts: Parts, departures: dict[str, Departure]
    ) -> dict[str, str]:
        """Check all, and then record the span. Returns the hosts that the VMs' rules need."""
        context, source, hosts = self._context, min(departures), {}
        vms = tuple(vm for departure in departures.values() for vm in departure.vms)
        self._check_ve(whole, owners_of(parts) | {vm.spec.id: self._target for vm in vms})
        for site in (site for site, part in parts.items() if not part.moves_whole):
            _check_earlier_release(site, departures)
            if site == self._target and (newer := [vm.spec.id for vm in vms if vm.spec.generation_id]):
                raise lacks_generation_ids(site, newer[0])
        copies = await check_members(context, whole, parts, source)
        if parts[self._target].moves_whole:
            check = CheckPart(whole, vms, self._site, self._host, self._request.force)
            hosts = await ask(context, self._target, check)
        await copy_images(context, copies, source)
        await self._record(whole, parts, source, departures)
        return hosts

    def _check_ve(self, whole: VirtualEnvironment, owners: dict[str, str]) -> None:
        is_whole = bool(whole.span and whole.span.temporary) and {*owners.values()} == {self._target}
        check_divisible(whole, owners, is_whole=is_whole)
        for vm in whole.vms if is_whole else ():
            if (site := site_in(vm.near_to)) and self._context.agent.sites.cell_of(site).name != self._target:
                hint = "change near in the VE file, then run luc apply"
                raise Refused(f"{vm.id} is to be near {site}", hint=hint)

    async def _record(
        self, whole: VirtualEnvironment, parts: Parts, source: str, departures: dict[str, Departure]
    ) -> None:
        """The target is last, so that every member knows a site that can have VMs."""
        assert whole.span
        context, sites = self._context, sorted(parts, key=lambda site: (site != source, site == self._target))
        booted = tuple(vm for departure in departures.values() for vm in departure.booted)
        vms = {site: tuple(vm.spec.id for vm in departure.vms) for site, departure in departures.items()}
        vms[self._target] = tuple(vm for own in vms.values() for vm in own)
        vms = {site: own for site, own in vms.items() if parts[site].moves_whole}
        context.begin_step()
        try:
            for site in sites:
                was = revision_of(parts[site]), tuple(parts[site].vms)
                await ask(context, site, RecordPart(whole, SpanChange.ADD_SITE, *was))
            finish = RecordPart(whole, SpanChange.NONE, whole.span.revision, booted=booted)
            await ask_each(context, {site: replace(finish, migrating=vms.get(site, ())) for site in sites})
        except LucError:
            with suppress(LucError):
                await ask(context, source, SendPart(self._name, self._site))
            raise

    async def _send(self, hosts_by_source: dict[str, dict[str, str]]) -> Outcome:
        context, moved = self._context, list[Outcome]()
        for source, hosts in hosts_by_source.items():
            outcomes = await self._ask_to_send(
                source, SendPart(self._name, self._site, hosts, bool(self._host))
            )
            if not outcomes[-1].ok:
                return await self._undo(source, outcomes)
            moved += outcomes
        outcome = moved[0] if len(moved) == 1 else _summary(self._name, moved)
        if context.cancellation.abort.is_set():
            context.cancellation.outcome = f"too late to cancel: {outcome.vm} runs on {outcome.node}"
        return outcome

    async def _ask_to_send(self, source: str, request: SendPart) -> list[Outcome]:
        context = self._context
        if source == context.agent.sites.name:
            return await ask(context, source, request)
        async with running(ask(context, source, request)) as (sending,):
            await until_abort(context, sending)
            while not sending.done():
                with suppress(LucError):
                    for row in await ask(context, source, requests.Operations(limit=0)):
                        if (row.op, row.subject) == (request.op, request.subject):
                            await ask(context, source, requests.CancelOperation(row.id))
                await asyncio.wait({sending}, timeout=POLL_S)
            try:
                return await sending
            except Unreachable as error:
                error.hint = f"{source} may continue by itself; else the same command resumes"
                raise

    async def _undo(self, source: str, outcomes: list[Outcome]) -> Outcome:
        """Bring back the VMs that have moved before the last one failed."""
        *moved, failed = outcomes
        context, away = self._context, {each.vm: self._former_hosts.get(each.vm, "") for each in moved}
        is_given = "/" in failed.node
        if away and not is_given:
            await context.progress(self._name, f"{failed.vm} stays in {source}, so the other VMs return")
            uncancelled = dataclasses.replace(context, cancellation=Cancellation())
            with suppress(LucError):
                back = await ask(uncancelled, self._target, SendPart(self._name, source, away, overbook=True))
                away = dict.fromkeys(away.keys() - {outcome.vm for outcome in back if outcome.ok}, "")
        if away:
            split, command = f"{self._target} has {listed(sorted(away), 5)}", f"luc migrate {self._name}"
            ways = f"{command} {self._site} continues, and {command} {source} brings them back"
            return replace(failed, error=f"{failed.error}; {split}: {ways}")
        if context.cancellation.abort.is_set() and not is_given:
            context.cancellation.outcome = f"{failed.vm} stays on {failed.node}"
            raise asyncio.CancelledError
        return failed


def _check_self_contained(site: str, ve: VirtualEnvironment) -> None:
    """A site's report must not get the user's signature on the disks or VMs of the target's other VEs."""
    named = {image for image in images_in(ve.vms) if may_be_volume(image.partition("@")[0])}
    for rule in (*ve.constraints, *(rule for vm in ve.vms for rule in vm.constraints)):
        named.update(rule.members or ["all VMs"])
    if foreign := [name for name in named if ve_of(name) != ve.name]:
        why = f"an image or a rule of {ve.name} names {min(foreign)}, outside that VE"
        raise Refused(why, hint=f"type the command on a host of {site}")


def _check_earlier_release(site: str, departures: dict[str, Departure]) -> None:
    """Release 0.4.0 would run a paused VM, and knows no other of these cases."""
    for departure in departures.values():
        for vm in departure.vms:
            check_movable(departure.ve, vm.spec.id)
            if vm.state is not VmState.RUNNING or any(vm.spec.cdroms) or departure.booted:
                why = f"{site} runs release 0.4.0: {vm.spec.id} must run, without a CD or a pending change"
                raise Refused(why, hint=f"run luc cluster upgrade in {site}")


def _summary(name: str, outcomes: list[Outcome]) -> Outcome:
    return Outcome(
        name,
        True,
        outcomes[0].state,
        listed(sorted({outcome.node for outcome in outcomes}), 5),
        duration_s=sum(outcome.duration_s for outcome in outcomes),
        downtime_ms=max(outcome.downtime_ms for outcome in outcomes),
        note="; ".join(f"{outcome.vm}: {outcome.note}" for outcome in outcomes if outcome.note),
    )


async def empty_sites(context: Context, name: str, sites: Collection[str]) -> None:
    """For `luc ve drop-site`: migrate the VE's VMs from these sites to one that stays, best to this one."""
    here, span = context.agent.sites.name, await span_of(context, name)
    if span is None or not {*sites} < {*span.members}:
        return
    target = min((site for site in span.members if site not in sites), key=lambda site: site != here)
    parts = (await try_each(context, dict.fromkeys(sites, GetPart(name)))).values()
    if any(isinstance(part, PartState) and part.vms and here in part.members for part in parts):
        outcome = await SiteMigration(context, here, Migrate(name, target)).run(sites)
        if not outcome.ok:
            raise OperationFailed(f"{outcome.vm}: {outcome.error}", hint="no site was dropped")
        await context.warn(name, "; ".join(filter(None, (f"VMs have migrated to {target}", outcome.note))))
    states = await try_each(context, dict.fromkeys((*sites, target), GetPart(name)))
    able = {site: it.members for site, it in states.items() if isinstance(it, PartState) and it.moves_whole}
    for site in (it for it in sites if target in able.get(it, ()) and it in able.get(target, ())):
        await ask(context, site, SendPart(name, target, history=True))

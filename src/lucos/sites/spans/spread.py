"""Carries out a request in the parts of a spanning VE, and names the parts that it leaves out."""

from __future__ import annotations

import secrets
from collections.abc import Awaitable, Callable, Iterable, Mapping
from fnmatch import fnmatchcase
from typing import Any, NamedTuple, TypeVar

from msgspec.structs import replace

from lucos.access.site_login import signer_of
from lucos.api import requests as r
from lucos.api.answers import GuestRan, Info, VmRow
from lucos.api.backups import BackupRow
from lucos.common.errors import LucError, Refused
from lucos.common.site_commands import at_site
from lucos.control.context import Context
from lucos.environments.records.spans import SPANS, Span, check_not_moving, unfinished
from lucos.model import Outcome
from lucos.model.tags import has_tags
from lucos.model.ve.span import PartState, SpanChange
from lucos.sites.spans.coordinator import check_not_dropped, is_local, read_parts, span_of, try_each

T = TypeVar("T")


class Spread(NamedTuple):
    """Where the VMs are that `target` means.

    `silent` are the members that did not answer. They are `missing` if they may have such VMs.
    """

    ve: str
    target: str
    parts: Mapping[str, PartState]
    silent: Mapping[str, LucError]
    missing: Mapping[str, LucError]

    @property
    def holders(self) -> list[str]:
        return [site for site, part in self.parts.items() if vms_meant(self.target, part.vms)]

    @property
    def vacated(self) -> list[str]:
        """The permanent members without VMs. They keep their checkpoints."""
        return [site for site, it in self.parts.items() if it.span and not (it.vms or it.span.temporary)]

    @property
    def sites(self) -> list[str]:
        return [*self.holders, *self.missing]

    @property
    def moving(self) -> dict[str, str]:
        """A command on one VM deals with that VM's migration itself."""
        parts = [*self.parts.values()] if self.target.lower() == self.ve.lower() else []
        return {vm: peer for part in reversed(parts) for vm, peer in part.moving.items()}

    def require(self, absent: Mapping[str, LucError]) -> None:
        for error in absent.values():
            why = f"{self.ve} needs all its sites for this, and nothing was changed: {error.message}"
            raise type(error)(why, hint=error.hint)


Across = Callable[[Context, Any, Spread], Awaitable[Any]]
A = TypeVar("A", bound=Across)
ACROSS: dict[type[r.Request[Any]], Across] = {}


def across(*kinds: type[r.Request[Any]]) -> Callable[[A], A]:
    """Register how these operations cover several parts. Others warn of the parts that they leave out."""

    def enter(function: A) -> A:
        ACROSS.update(dict.fromkeys(kinds, function))
        return function

    return enter


def vms_meant(target: str, vms: Iterable[str]) -> set[str]:
    """`target` is their VE, an id, a short name or a pattern."""
    return {
        vm for vm in vms if any(fnmatchcase(it.lower(), target.lower()) for it in (vm, *vm.split(".", 1)))
    }


async def read_spread(context: Context, ve: str, target: str, span_id: str, members: Iterable[str]) -> Spread:
    here_first = sorted(members, key=lambda site: site != context.agent.sites.name)
    answers = await try_each(context, dict.fromkeys(here_first, r.GetPart(ve)))
    silent = {site: it for site, it in answers.items() if isinstance(it, LucError)}
    parts = {
        s: it for s, it in answers.items() if isinstance(it, PartState) and it.span and it.span.id == span_id
    }
    found = vms_meant(target, (vm for part in parts.values() for vm in part.vms))
    span = await span_of(context, ve)
    if span and span.pending is SpanChange.RENAME:
        silent = {site: unfinished(ve, span.pending) for site in answers if site not in parts} | silent
    wanted = vms_meant(target, (vm.id for vm in span.ve.vms)) if span else {target}
    return Spread(ve, target, parts, silent, {} if wanted <= found else silent)


async def member_span(context: Context, spread: Spread) -> Span:
    """For a change of the VE's file, which only members have."""
    if span := await span_of(context, spread.ve):
        return span
    why = f"{context.agent.sites.name} is not among the sites of {spread.ve}"
    raise Refused(why, hint=f"type the command on a host of {spread.sites[0]}")


async def settled(context: Context, spread: Spread) -> Spread:
    """Wait for migrations between the parts, so that no VM escapes a command."""
    if context.agent.sites.name in spread.parts:
        check_not_dropped(context.agent.sites.name, spread.ve, spread.parts)
        if spread.moving:
            spread = spread._replace(
                parts=await read_parts(context, spread.ve, spread.parts, goes_first=True)
            )
    check_not_moving(spread.moving)
    return spread


async def collect(
    context: Context, requests: Mapping[str, r.Request[T]], absent: Mapping[str, LucError]
) -> tuple[dict[str, T], dict[str, str]]:
    """The results by site, and why each other site is left out."""
    results, left_out = {}, {site: error.in_full for site, error in absent.items()}
    for site, result in (await try_each(context, requests)).items():
        if isinstance(result, LucError):
            left_out[site] = at_site(result.in_full, site)
        else:
            results[site] = result
    return results, left_out


def outcomes_of(
    ve: str, results: Mapping[str, Iterable[Outcome]], left_out: Mapping[str, str]
) -> list[Outcome]:
    def named(site: str, outcome: Outcome) -> Outcome:
        vm = f"{site}/{ve}" if outcome.vm == ve else outcome.vm
        return replace(outcome, vm=vm, node=outcome.node and f"{site}/{outcome.node}")

    done = [named(site, each) for site, outcomes in results.items() for each in outcomes]
    return done + [Outcome(f"{site}/{ve}", False, error=why) for site, why in left_out.items()]


async def read_each(context: Context, request: r.Request[T], spread: Spread) -> dict[str, T]:
    results, left_out = await collect(context, dict.fromkeys(spread.holders, request), spread.missing)
    if left_out and not results:
        raise LucError("; ".join(left_out.values()))
    for site, why in left_out.items():
        await context.warn(spread.ve, f"this leaves out {site}/{spread.ve}: {why}")
    return results


@across(r.RunBackup)
async def in_each(context: Context, request: r.Request[list[Outcome]], spread: Spread) -> list[Outcome]:
    requests = dict.fromkeys(spread.holders, request)
    return outcomes_of(spread.ve, *await collect(context, requests, spread.missing))


@across(r.Stop, r.Start, r.Pause, r.Suspend, r.Resume, r.Reboot, r.Kill, r.Workload)
async def _switch(context: Context, request: r.Request[list[Outcome]], spread: Spread) -> list[Outcome]:
    signer_of(context)  # a missing login is no reason to stop half a VE
    spread = await settled(context, spread)
    context.begin_step()
    return await in_each(context, request, spread)


@across(r.Exec)
async def _execute(context: Context, request: r.Exec, spread: Spread) -> list[GuestRan]:
    sites = [site for site in spread.holders if not spread.parts[site].stopped] or spread.holders
    requests = dict.fromkeys(sites, request)
    ran = [GuestRan(f"{site}/{spread.ve}", error=error.in_full) for site, error in spread.missing.items()]
    if request.vms:
        shares = {site: tuple(vm for vm in request.vms if vm in it.vms) for site, it in spread.parts.items()}
        requests = {site: replace(request, vms=vms) for site, vms in shares.items() if vms}
        absent = sorted({*request.vms}.difference(*shares.values()))
        ran = [GuestRan(vm, error="it is in no site that answers") for vm in absent]
    for batch in [{site: each} for site, each in requests.items()] if request.parallel else [requests]:
        results, left_out = await collect(context, batch, {})
        ran += [each for result in results.values() for each in result]
        for site, why in left_out.items():
            ran += [GuestRan(vm, error=why) for vm in batch[site].vms or [f"{site}/{spread.ve}"]]
    return ran


@across(r.Backups)
async def _backups(context: Context, request: r.Backups, spread: Spread) -> list[BackupRow]:
    """Sites that share a target list each other's backups."""
    here, rows = context.agent.sites.name, dict[str, BackupRow]()
    for site, found in (await read_each(context, request, spread)).items():
        for row in (each for each in found if not (each.foreign and each.id in rows)):
            rows[row.id] = row if site == here else replace(row, name=f"{site}/{row.name}")
    return sorted(rows.values(), key=lambda row: row.time_s)


@across(r.Ps)
async def _vms(context: Context, request: r.Ps, spread: Spread) -> list[VmRow]:
    found = await read_each(context, request, spread)
    return [replace(it, id=f"{site}/{it.id}", ve=f"{site}/{it.ve}") for site in found for it in found[site]]


@across(r.Info)
async def _info(context: Context, request: r.Info, spread: Spread) -> Info:
    first, *_ = (await read_each(context, request, spread)).values()
    return first


def with_group(request: r.Checkpoint) -> r.Checkpoint:
    return replace(request, group=request.group or secrets.token_hex(8))


async def tagged_spreads(context: Context, request: r.Request[Any]) -> list[Spread]:
    """The spanning VEs that the request's tags select."""
    tags, found = getattr(request, "tags", ()), list[Spread]()
    for record in await SPANS.records(context.agent):
        span = await span_of(context, name := SPANS.name(record.key))
        if span and has_tags(span.ve.tags or (), tags) and not await is_local(context, span):
            spread = await read_spread(context, name, name, span.id, span.members)
            found.append(await settled(context, spread) if ACROSS.get(type(request)) is _switch else spread)
    return found

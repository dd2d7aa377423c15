"""Sends a command about a spanning VE to all its parts, and a command about a VM to the VM's site."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any

from msgspec.structs import replace

from lucos.api import requests
from lucos.api.requests import Request
from lucos.common.errors import LucError, Refused, Unreachable
from lucos.common.plain import listed
from lucos.control.context import Context
from lucos.environments.name_lookup import ve_of
from lucos.environments.records.spans import Span, check_not_moving
from lucos.environments.records.ves import VES
from lucos.model import Detail, Outcome, VirtualEnvironment
from lucos.sites.spans.coordinator import act_on_each, read_parts, span_of, try_each
from lucos.sites.spans.removal import remove

LOOKUP_S = 1.0
"""Consoles of local VMs must open without a quorum, so the lookup gives up on a slow registry."""

Act = Callable[[str], Awaitable[list[Outcome]]]


def on_all_parts(context: Context, request: Request[list[Outcome]], act: Act) -> Act:
    """Extend `act`, which handles a target in this site, to the other parts of a spanning VE."""

    async def extended(target: str) -> list[Outcome]:
        if context.one_site or (span := await span_of(context, target)) is None:
            return await act(target)
        each = replace(request, tags=(), **{"target" if hasattr(request, "target") else "ve": target})
        if isinstance(each, requests.Delete):
            return await remove(context, span, each)
        parts = await read_parts(context, target, span.members, goes_first=True)
        for part in parts.values():
            check_not_moving(part.moving)
        context.begin_step()
        return await act_on_each(context, target, {site: each for site, part in parts.items() if part.vms})

    return extended


async def site_of_vm(context: Context, request: Request[Any]) -> str:
    """The other site that owns the VM which the request names; "" if this site should answer."""
    name = request.name if isinstance(request, requests.Info) else getattr(request, "target", "")
    vm = getattr(request, "vm", "") or (name if isinstance(name, str) and "." in name else "")
    if (
        context.one_site
        or not vm
        or isinstance(request, requests.Edit | requests.GetSettings | requests.Adopt)
    ):
        return ""
    span, part = await _span_and_part(context, ve_of(vm))
    if not (span and part):
        return ""
    vm = span.ve.vms[0].id if vm == part.name and len(span.ve.vms) == 1 else vm
    if vm not in {each.id for each in span.ve.vms} - {each.id for each in part.vms}:
        return ""
    others = (site for site in span.members if site != context.agent.sites.name)
    errors = []
    for site, state in (await try_each(context, dict.fromkeys(others, requests.GetPart(part.name)))).items():
        if isinstance(state, LucError):
            errors.append(state)
        elif state.span and state.span.id == span.id and vm in state.vms:
            return site
    for error in errors:
        raise type(error)(f"{vm} is not in this site: {error.message}", hint=error.hint)
    return ""


async def span_facts(context: Context, name: str) -> dict[str, Detail]:
    """For `luc info`. Needs no other site."""
    if (span := await span_of(context, name)) is None:
        return {}
    part = await VES.get(context.agent, name)
    facts: dict[str, Detail] = {"sites": [*span.members]}
    if absent := sorted({vm.id for vm in span.ve.vms} - {vm.id for vm in (part.vms if part else ())}):
        facts["VMs of other sites"] = listed(absent, 8)
    if span.pending:
        facts["unfinished"] = f"repeat luc {span.pending}"
    return facts


async def warn_of_other_parts(context: Context, name: str) -> None:
    """For a command that reaches only this site's VMs. Raises if the site has none."""
    span, part = await _span_and_part(context, name)
    if span and part and (absent := sorted({vm.id for vm in span.ve.vms} - {vm.id for vm in part.vms})):
        hint = f"name one VM, such as {absent[0]}, or a part: SITE/{name}"
        if not part.vms:
            raise Refused(f"{name} has no VM in this site", hint=hint)
        if not context.one_site:
            await context.warn(name, f"this leaves out the VMs of other sites; {hint}")


async def _span_and_part(context: Context, name: str) -> tuple[Span | None, VirtualEnvironment | None]:
    with suppress(TimeoutError, Unreachable):
        async with asyncio.timeout(LOOKUP_S):
            if span := await span_of(context, name):
                return span, await VES.get(context.agent, name)
    return None, None


async def check_one_site(context: Context, name: str) -> None:
    """Checkpoints cover one site. Refuse a command that may mean the VMs of other sites too."""
    if not context.one_site and await span_of(context, name):
        hint = f"name one site's part, such as {context.agent.sites.name}/{name}"
        raise Refused(f"{name} spans sites, and each site has its own checkpoints", hint=hint)


async def check_in_no_site(context: Context, backup: VirtualEnvironment) -> None:
    """Refuse to restore a part's backup while another site has, or may have, one of its VMs."""
    assert backup.span
    questions = dict.fromkeys(context.agent.sites.others, requests.GetPart(backup.name))
    hint = "--as NAME restores a copy"
    for site, state in (await try_each(context, questions)).items():
        if isinstance(state, LucError):
            why = f"{backup.name} spanned sites, and {site} may have its VMs: {state.in_full}"
            raise Refused(why, hint=f"{hint}; luc site rm removes a lost site")
        vms = {*state.vms, *state.moving} & {vm.id for vm in backup.vms}
        if vms and state.span and state.span.id == backup.span.id:
            raise Refused(f"{min(vms)} exists in {site}", hint=hint)

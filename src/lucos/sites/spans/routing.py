"""What commands in one site need to know about the other parts of a spanning VE."""

from __future__ import annotations

from lucos.access.dispatch import answer
from lucos.api import requests
from lucos.common.errors import LucError, Refused
from lucos.common.plain import listed
from lucos.control.context import Context
from lucos.control.federation.summary import State, last_known
from lucos.environments.records.ves import VES
from lucos.model import Detail, VirtualEnvironment
from lucos.sites.spans.coordinator import span_of, try_each, unconfined


async def span_facts(context: Context, name: str) -> dict[str, Detail]:
    """For `luc info`. Needs no login."""
    if (span := await span_of(context, name)) is None:
        return {}
    part = await VES.get(context.agent, name)
    facts: dict[str, Detail] = {"sites": [*span.members]}
    if absent := sorted({vm.id for vm in span.ve.vms} - {vm.id for vm in (part.vms if part else ())}):
        facts["VMs of other sites"] = listed(absent, 8)
    for row in await answer(unconfined(context), requests.SiteVms(stopped=True, ve=name)):
        if row.backup:
            facts[f"backup of {row.ve}"] = row.backup
    if span.pending:
        facts["unfinished"] = f"repeat luc {span.pending}"
    return facts


async def check_in_no_site(context: Context, backup: VirtualEnvironment) -> None:
    """Refuse to restore a part's backup while another site has, or may have, one of its VMs."""
    assert backup.span
    questions = dict.fromkeys(context.agent.sites.others, requests.GetPart(backup.name))
    hint = "--as NAME restores a copy"
    states = await try_each(context, questions)
    parts = (it for it in states.values() if not isinstance(it, LucError))
    members = {site for it in parts if it.span and it.span.id == backup.span.id for site in it.members}
    for site, state in states.items():
        if isinstance(state, LucError):
            if site not in members and await _was_without(context, site, backup.name):
                await context.warn(backup.name, f"{site} is unreachable, and had no such VE when last seen")
                continue
            why = f"{backup.name} spanned sites, and {site} may have its VMs: {state.in_full}"
            raise Refused(why, hint=f"{hint}; luc site rm removes a lost site")
        vms = {*state.vms, *state.moving} & {vm.id for vm in backup.vms}
        is_same = any(vm.uuid == state.vms[vm.id].uuid for vm in backup.vms if vm.id in state.vms)
        if vms and (is_same or (state.span and state.span.id == backup.span.id)):
            raise Refused(f"{min(vms)} exists in {site}", hint=hint)


async def _was_without(context: Context, site: str, ve: str) -> bool:
    """By the site's last summary. Without this, one of thirty shops would always prevent a restore."""
    summary = (await last_known(context.whole_agent, [site])).get(site, State()).summary
    return bool(summary and not summary.omitted and all(row.name != ve for row in summary.ves))

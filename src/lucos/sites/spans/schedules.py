"""A tag's backup schedule belongs to one site, as its target does. Commands name what it leaves out."""

from __future__ import annotations

from lucos.access.dispatch import answer
from lucos.api import requests
from lucos.common.errors import LucError
from lucos.common.plain import listed
from lucos.control.context import Context
from lucos.environments.backups.records import SCHEDULES
from lucos.environments.backups.schedules import tag_schedules_of
from lucos.environments.records.ves import VES
from lucos.model.site_selector import selector_of
from lucos.sites.shared.tags import site_tags
from lucos.sites.spans.coordinator import is_local, span_of, try_each


async def warn_of_tagged(context: Context, tag: str) -> None:
    """After a change of the tag's schedule in this site."""
    if context.one_site or not context.agent.sites.federated:
        return
    if names := [row.name for row in await answer(context, requests.SiteVes((tag,))) if row.vms]:
        sites = selector_of({name.partition("/")[0] for name in names}, await site_tags(context.whole_agent))
        how = f"repeat the command with luc --site {sites}"
        await context.warn(tag, f"this leaves out {listed(names, 5)}: {how}")


async def warn_of_unscheduled(context: Context, name: str) -> None:
    """After a spanning VE may have got a tag or a site."""
    agent = context.whole_agent
    span = None if context.one_site else await span_of(context, name)
    part = await VES.get(agent, name) if span else None
    own = tag_schedules_of(part, await SCHEDULES.values(agent)) if part else []
    if not (span and own) or await is_local(context, span):
        return
    others = (site for site in span.members if site != agent.sites.name)
    for site, rows in (await try_each(context, dict.fromkeys(others, requests.Schedules()))).items():
        if isinstance(rows, LucError) or not any(row.ve == name or row.tag == own[0].tag for row in rows):
            how = f"luc --site {site} backup schedule add covers it"
            await context.warn(name, f"the schedule of the tag {own[0].tag} leaves out {site}/{name}: {how}")

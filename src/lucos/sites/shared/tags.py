"""The tags of autonomous sites. They belong to a site's name, so a replacement inherits them."""

from __future__ import annotations

from collections.abc import Sequence

from lucos.common.plain import listed
from lucos.control.components import AgentComponents
from lucos.control.context import Context
from lucos.model.site_selector import SiteSelector
from lucos.model.tags import changed_tags
from lucos.sites.shared.changes import publish
from lucos.sites.shared.log import Entries
from lucos.sites.shared.sections import Section

SITE_TAGS = Section("site-tags/", tuple[str, ...])


async def site_tags(agent: AgentComponents) -> dict[str, tuple[str, ...]]:
    """The tags of every site, including this one. Empty without autonomous sites."""
    tags = await SITE_TAGS.read(agent) if agent.sites.federated else {}
    return {site: tags.get(site, ()) for site in sorted(agent.sites.cells)}


async def is_selected(agent: AgentComponents, selector: str, site: str) -> bool:
    return SiteSelector.parse(selector).matches(site, await SITE_TAGS.get(agent, site) or ())


async def change_tags(
    context: Context, sites: Sequence[str], add: Sequence[str], remove: Sequence[str] = ()
) -> None:
    def edit(entries: Entries) -> Entries:
        before = SITE_TAGS.all_in(entries)
        after = {site: changed_tags(before.get(site, ()), add, remove) or None for site in sites}
        return SITE_TAGS.edited(entries, after)

    changes = listed([*(f"+{tag}" for tag in add), *(f"-{tag}" for tag in remove)], 3)
    await publish(context, f"site tag {listed(sites, 3)}: {changes}", edit)

"""The tags of autonomous sites. They belong to a site's name, so a replacement inherits them."""

from __future__ import annotations

from lucos.control.components import AgentComponents
from lucos.model.site_selector import SiteSelector
from lucos.sites.shared.sections import Section

SITE_TAGS = Section("site-tags/", tuple[str, ...])


async def site_tags(agent: AgentComponents) -> dict[str, tuple[str, ...]]:
    """The tags of every site, including this one. Empty without autonomous sites."""
    tags = await SITE_TAGS.read(agent)
    return {site: tags.get(site, ()) for site in sorted(agent.sites.cells)}


async def is_selected(agent: AgentComponents, selector: str, site: str) -> bool:
    return SiteSelector.parse(selector).matches(site, await SITE_TAGS.get(agent, site) or ())

"""The backup targets that sites offer to each other."""

from __future__ import annotations

from lucos.common.plain import listed
from lucos.control.components import AgentComponents
from lucos.control.context import Context
from lucos.environments.backups.offers import Offer
from lucos.model.site_selector import SiteSelector
from lucos.sites.shared.sections import Section
from lucos.sites.shared.tags import site_tags

OFFERS = Section("backup-offers/", Offer)


async def served_sites(agent: AgentComponents) -> dict[str, list[str]]:
    """The sites that each offer selects."""
    tags, offers = await site_tags(agent), await OFFERS.read(agent)
    return {name: SiteSelector.parse(offer.for_sites).matching(tags) for name, offer in offers.items()}


async def warn_of_dropped(context: Context, before: dict[str, list[str]]) -> None:
    """A default schedule ends with its offer, so no alert would follow."""
    after = await served_sites(context.agent)
    for name, offer in (await OFFERS.read(context.agent)).items():
        if dropped := sorted({*before.get(name, ())} - {*after.get(name, ()), offer.site}):
            await context.warn(name, f"no further backups of {listed(dropped, 10)} go to {name}")

"""Offers the copy services on the site link."""

from __future__ import annotations

from functools import partial

from lucos.agent.components import AgentComponents
from lucos.agent.controllers.controller import Controller
from lucos.cluster.sites.copies import images, transfer


class SiteCopies(Controller):
    name = "site-copies"
    period_s = 3600.0

    def __init__(self, agent: AgentComponents) -> None:
        super().__init__()
        transfer.serve(agent.sites, images.SERVICE, images.Fetch, partial(images.send_offered, agent))

    async def step(self) -> None:
        """The site link starts all work."""

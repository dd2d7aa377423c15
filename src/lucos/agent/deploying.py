"""API operations on fleets."""

from __future__ import annotations

import asyncio
from functools import partial

from lucos.agent.asking import Emit
from lucos.agent.operations import Operations
from lucos.api import requests
from lucos.environments.messages import ENVIRONMENTS, DeployFleet, InterruptFleet
from lucos.hypervisors.hostkeys import with_host_seed
from lucos.model import Outcome
from lucos.model.fleet import Fleet

# Effectively unlimited: each step has its own timeout.


class FleetOperations(Operations):
    async def deploy(self, request: requests.Deploy, emit: Emit) -> list[Outcome]:
        ve = await self._checked(with_host_seed(request.fleet.ve), emit)
        question = partial(DeployFleet, fleet=Fleet(ve, request.fleet.rollout))
        try:
            return await self._placed(emit, question, {ve.name})
        except (asyncio.CancelledError, ConnectionError):
            self._agent.runtime.deliver(ENVIRONMENTS, InterruptFleet(ve.name), "api")
            raise

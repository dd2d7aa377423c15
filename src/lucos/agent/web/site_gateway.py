"""Offers this host's API on the site link, and creates the first admin token."""

from __future__ import annotations

from functools import partial

from lucos.access import second_factor
from lucos.access.forwarding.protocol import SERVICE
from lucos.access.site_login import first_admin_token, keep_login
from lucos.agent.web.site_gate import SiteGate
from lucos.common.plain import one_line
from lucos.control.components import AgentComponents
from lucos.control.controller import Controller
from lucos.control.federation.directory import Cell
from lucos.sites.names.search import serve_names
from lucos.sites.shared.store import read_copy

_HOOK = "login"
"""Sorts before the hook that makes the first copy of the shared settings, which must include the token."""


class SiteGateway(Controller):
    name = "site-gateway"
    period_s = 3600.0

    def __init__(self, agent: AgentComponents) -> None:
        super().__init__()
        self._agent, self._gate = agent, SiteGate(agent)
        agent.sites.serve(SERVICE, self._gate.serve)
        serve_names(agent)
        agent.sites.answer(
            second_factor.SERVICE, second_factor.CodeUsed, partial(second_factor.mark_used, agent)
        )
        agent.sites.on_admit[_HOOK] = self._first_token
        agent.sites.on_joined[_HOOK] = _announcement

    async def step(self) -> None:
        """The site link starts all work."""

    async def close(self) -> None:
        await super().close()
        await self._gate.stop()

    async def _first_token(self, _cell: Cell) -> bytes:
        if await read_copy(self._agent):
            return b""
        secret, signer = await first_admin_token(self._agent)
        keep_login(self._agent, signer)  # an interrupted join may lose the secret
        return secret.encode()


async def _announcement(secret: bytes) -> str:
    needed = "To control other sites or change shared settings, root needs luc site login and"
    if not secret:
        return (
            f"{needed} an admin token.\nIf you have none, run luc token create NAME --role admin "
            "on the inviting host, within 12 hours of the first join."
        )
    token = one_line(secret.decode(errors="replace"))
    return f"{needed} this admin token.\nStore it off the hosts. It is shown only now:\n{token}"

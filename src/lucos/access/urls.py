"""The URLs and origins at which browsers reach the hosts."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping, Sequence

from lucos.api.web import DOMAIN_PATTERN, WebHost, WebSettings
from lucos.control.agent import AgentContext
from lucos.model.host_port import at_port, is_address

SPARES_MAX = 64
"""Maximum number of failover hosts for the web UI. Each is in the CSP header, and is told of each login."""


async def read_addresses(agent: AgentContext) -> dict[str, str]:
    """Addresses by host: this host first, then the others by name. Raises `Unreachable`."""
    known = {node: at for node, at in sorted((await agent.roster.addresses()).items()) if is_address(at)}
    return own_address(agent) | known


def own_address(agent: AgentContext) -> dict[str, str]:
    return {agent.node: agent.config.agent.listen}


def host_url(settings: WebSettings, node: str, address: str) -> str:
    named = f"{node.lower()}.{settings.domain}"
    return f"https://{at_port(named if re.match(DOMAIN_PATTERN, named) else address, settings.port)}"


def hosts_of(settings: WebSettings, addresses: Mapping[str, str]) -> list[WebHost]:
    return [WebHost(node, host_url(settings, node, address)) for node, address in addresses.items()]


def origins_of(settings: WebSettings, addresses: Mapping[str, str]) -> Iterator[str]:
    """The cluster's origins, in the form of a browser's Origin header."""
    named = (f"{node}.{settings.domain}" for node in addresses if settings.domain)
    for name in (*settings.names, *named, *addresses.values(), *addresses):
        yield f"https://{at_port(name.lower(), settings.port)}".removesuffix(":443")


def domain_in(names: Sequence[str], node: str) -> str:
    """The domain in which a certificate with these names is valid for the host; "" if there is none."""
    parts = [name.partition(".") for name in names]
    found = (rest for label in (node.lower(), "*") for first, _, rest in parts if first == label and rest)
    return next(found, "")

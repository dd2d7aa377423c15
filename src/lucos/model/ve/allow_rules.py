"""Firewall rules of VMs: `tcp/443`, `tcp/22 from 192.0.2.0/24`, `udp/8000-8100 from ve:shop`."""

from __future__ import annotations

from collections.abc import Iterable
from ipaddress import IPv4Network
from typing import Annotated, NamedTuple

from msgspec import Meta

from lucos.common.errors import InputError

_VE = "ve:"
Allow = Annotated[
    str,
    Meta(
        pattern=r"^(tcp|udp)/[0-9]{1,5}(-[0-9]{1,5})?( from ([0-9./]{7,18}|ve:[A-Za-z0-9_-]{1,63}))?\Z",
        description="a protocol and port, such as tcp/22, tcp/22 from 192.0.2.0/24 or tcp/22 from ve:shop",
        examples=["tcp/22 from 192.0.2.0/24"],
    ),
]


class Rule(NamedTuple):
    """Opens these ports to the range `net` or to the VE `ve`. Without either, it opens them to all."""

    protocol: str
    first: int
    last: int
    net: str = ""
    ve: str = ""


def rule_of(text: str) -> Rule:
    """Parse an `Allow`; raises `InputError`."""
    what, _, source = text.partition(" from ")
    protocol, _, ports = what.partition("/")
    first, _, last = ports.partition("-")
    rule = Rule(protocol, int(first), int(last or first))
    if not 0 < rule.first <= rule.last <= 65535:
        raise InputError(f"{ports} is not a port", hint="ports are 1 to 65535, as in tcp/8000-8100")
    if source.startswith(_VE):
        return rule._replace(ve=source.removeprefix(_VE))
    if not source:
        return rule
    try:
        return rule._replace(net=str(IPv4Network(source)))
    except ValueError as error:
        raise InputError(str(error), hint="ranges are like 192.0.2.0/24") from None


def callers(allow: Iterable[str] | None, protocol: str, port: int) -> tuple[str, ...] | None:
    """Ranges, and VEs as `ve:NAME`, from which a port may be reached; None for all."""
    if allow is None:
        return None
    rules = [rule for text in allow if (rule := rule_of(text)).protocol == protocol]
    found = [rule for rule in rules if rule.first <= port <= rule.last]
    if any(not rule.net and not rule.ve for rule in found):
        return None
    return tuple(rule.net or _VE + rule.ve for rule in found)


def within(allow: Iterable[str] | None, ve: str) -> tuple[str, ...] | None:
    """The firewall rules that apply to clients inside the network of `ve`; None if unrestricted."""
    if allow is None:
        return None
    rules = {text: rule_of(text).ve for text in allow}
    return tuple(
        text.partition(" from ")[0] if who else text for text, who in rules.items() if who in ("", ve)
    )

"""The cluster's network settings, and each host's report on its own networks. Both are in the registry."""

from __future__ import annotations

from collections.abc import Iterable
from hashlib import sha256
from ipaddress import IPv4Network, collapse_addresses

import msgspec
from msgspec.structs import replace

from lucos.common.errors import InputError, Refused
from lucos.networks.allotments import pool_of
from lucos.registry.table import OnSplit, Owner, Table

RULES_MAX = 256
LINK_LOCAL = "169.254.0.0/16"
# The second range is reserved for benchmarks (RFC 2544). It serves hosts that route all of 10.0.0.0/8.
DEFAULT_POOLS = ("10.64.0.0/10", "198.18.0.0/15")
POOL_PREFIX_MAX = 16
_PRIVATE = ("10.0.0.0/8", "172.16.0.0/12", "192.168.0.0/16", "100.64.0.0/10", "198.18.0.0/15")


class NetworkSettings(msgspec.Struct, frozen=True):
    """Automatic subnets come from `pool` ("": `DEFAULT_POOLS`, or a later cell's allotment).

    `denied` and `allowed` are destinations of uplinks. The longest prefix wins.
    """

    pool: str = ""
    denied: tuple[str, ...] = (LINK_LOCAL,)
    allowed: tuple[str, ...] = ()

    def pools_of(self, cell: int) -> tuple[str, ...]:
        return (self.pool or pool_of(cell),) if self.pool or cell else DEFAULT_POOLS

    @property
    def digest(self) -> str:
        """Identifies the rules for uplinks."""
        return sha256(f"{self.denied} {self.allowed}".encode()).hexdigest()[:16]

    def blocked(self) -> list[IPv4Network]:
        """The denied networks without their allowed parts."""
        found: list[IPv4Network] = []
        for rule in sorted(map(IPv4Network, (*self.denied, *self.allowed))):  # a network before its parts
            found = [*found, rule] if str(rule) in self.denied else _without(found, rule)
        return [*collapse_addresses(found)]

    def with_rule(self, text: str, *, deny: bool) -> NetworkSettings:
        """Deny or allow a network. An allowed network is kept only as an exception to a denied one."""
        rule = _parse(text)
        denied, allowed = ({*map(IPv4Network, rules)} - {rule} for rules in (self.denied, self.allowed))
        (denied if deny else allowed).add(rule)
        allowed = {network for network in allowed if any(map(network.subnet_of, denied))}
        if len(denied) + len(allowed) > RULES_MAX:
            hint = "luc network show lists them; replace several by one larger network"
            raise Refused(f"uplinks have {RULES_MAX} rules already", hint=hint)
        return replace(self, denied=tuple(map(str, sorted(denied))), allowed=tuple(map(str, sorted(allowed))))

    def with_pool(self, text: str) -> NetworkSettings:
        if text == "default":
            return replace(self, pool="")
        pool = _parse(text)
        if pool.prefixlen > POOL_PREFIX_MAX or not any(pool.subnet_of(IPv4Network(n)) for n in _PRIVATE):
            hint = f"choose a /{POOL_PREFIX_MAX} or a larger part of {', '.join(_PRIVATE)}"
            raise InputError(f"the pool {pool} is too small or not private", hint=hint)
        return replace(self, pool=str(pool))


NETWORK_SETTINGS = Table("network/settings", NetworkSettings, on_split=OnSplit.DIVIDE, backed_up=True)


class HostNetworks(msgspec.Struct, frozen=True):
    """A host's IPv4 `addresses` and `routes` outside VEs, and the digest of the rules that it `loaded`."""

    addresses: tuple[str, ...] = ()
    routes: tuple[str, ...] = ()
    loaded: str = ""


HOST_NETWORKS = Table("network/host/", HostNetworks, owner=Owner.HOST)


class OtherSites(msgspec.Struct, frozen=True):
    """From the directory of cells: the cell of each known IPv4 host address, and each cell's pools."""

    own_cell: int = 0
    hosts: dict[str, str] = {}
    pools: dict[str, tuple[str, ...]] = {}


OTHER_SITES = Table("network/sites", OtherSites)


def _without(networks: Iterable[IPv4Network], hole: IPv4Network) -> list[IPv4Network]:
    kept = (network for network in networks if not network.subnet_of(hole))
    return [
        part for each in kept for part in (each.address_exclude(hole) if hole.subnet_of(each) else [each])
    ]


def _parse(text: str) -> IPv4Network:
    try:
        return IPv4Network(text)
    except ValueError:
        hint = "uplinks carry no IPv6" if ":" in text else "write its first address and prefix: 10.20.0.0/16"
        raise InputError(f"{text!r} is not an IPv4 network", hint=hint) from None

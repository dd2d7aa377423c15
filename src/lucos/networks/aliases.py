"""Aliases: the addresses of two hosts of different cells inside their tunnel, if their own cannot serve.

A host behind NAT may have the address of any other host, and two hosts may differ in their IP version.
An alias contains the cell's number, so no cell can claim an alias of another. Aliases never reach a wire.
"""

from __future__ import annotations

from ipaddress import IPv4Network, ip_address

from lucos.networks.allotments import CELLS_MAX

ALIASES = IPv4Network("240.0.0.0/4")
"""Reserved by RFC 1112. Subnet pools and hosts with a relay already use all of 198.18.0.0/15."""
_PER_CELL = ALIASES.num_addresses // CELLS_MAX
_PRIME = 1_000_003
"""Addresses that are less far apart get different aliases."""


def alias_of(cell: int, address: str) -> str:
    return str(ALIASES[cell * _PER_CELL + 1 + int(ip_address(address)) % _PRIME])


def is_alias(address: str, own_address: str) -> bool:
    """A host whose own address is in the reserved range has no aliases."""
    return _is_reserved(address) and not _is_reserved(own_address)


def _is_reserved(address: str) -> bool:
    first_byte = address.partition(".")[0]
    return first_byte.isdecimal() and int(first_byte) >= ALIASES.network_address.packed[0]

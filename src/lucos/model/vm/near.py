"""The values of `near` in a VE file: `users`, `site:NAME`, or an IP address or range."""

from __future__ import annotations

from ipaddress import IPv4Network, IPv6Network, ip_network

from lucos.common.errors import InputError

USERS = "users"
_SITE = "site:"
_FORMS = 'write near = "users", near = "site:NAME" or an IP address such as near = "192.0.2.7"'

Range = IPv4Network | IPv6Network


def site_in(near: str) -> str:
    """The site that the rule names, in small letters; "" for the other forms."""
    return near.removeprefix(_SITE).lower() if near.startswith(_SITE) else ""


def range_in(text: str) -> Range | None:
    try:
        return ip_network(text, strict=False)
    except ValueError:
        return None


def checked_near(text: str) -> str:
    """Validate a `near` value and return its canonical form. Raises `InputError`."""
    near = text.strip()
    kind, _, site = (part.strip() for part in near.partition(":"))
    if near.lower() == USERS:
        return USERS
    if kind.lower() + ":" == _SITE and site.isprintable() and 0 < len(site) <= 255:
        return _SITE + site
    if (addresses := range_in(near)) is None:
        raise InputError(f"near cannot be {text!r}", hint=_FORMS)
    if addresses.is_unspecified or addresses.is_loopback or addresses.is_multicast or not addresses.prefixlen:
        raise InputError(f"near cannot be {text!r}, which is at no one place", hint=_FORMS)
    return str(addresses.network_address if addresses.num_addresses == 1 else addresses)

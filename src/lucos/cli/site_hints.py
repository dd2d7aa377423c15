"""Hints for a name that is unknown in one autonomous site, and may belong to another."""

from __future__ import annotations

import re
from contextlib import suppress

from lucos.api import Client, requests
from lucos.common.errors import LucError, UnknownObject
from lucos.common.plain import one_line

_UNKNOWN = re.compile(r"no (?:image|(.*(?:VM|VE|host|node)) is called) ([^\s/]+)")
NAMED_MAX = 3


def point_to_site(error: UnknownObject, socket: str) -> None:
    if not (unknown := _UNKNOWN.fullmatch(error.message)):
        return
    if Client.default_site:
        error.message = f"at the site {Client.default_site}: {error.message}"
    with suppress(LucError):
        client, (kinds, name) = Client(socket), unknown.groups()
        sites = client.call(requests.WhoAmI()).sites
        if sites and not kinds:
            error.hint += f"; an image of another site is SITE/{name}"
        elif sites and not client.site:
            if found := _in_other_sites(client, kinds, name):
                error.hint = one_line(f"did you mean {' or '.join(found[:NAMED_MAX])}?")
            elif name in sites:
                error.hint = f"{name} is a site: luc --site {name} ps lists its VMs"


def _in_other_sites(client: Client, kinds: str, name: str) -> list[str]:
    known = set[str]()
    if "VM" in kinds or "VE" in kinds:
        known = {each for row in client.call(requests.SiteVms(stopped=True)) for each in (row.id, row.ve)}
    if kinds.endswith(("host", "node")):
        with suppress(LucError):  # owners see no hosts
            known |= {row.name for row in client.call(requests.SiteNodes())}
    return sorted(each for each in known if each.partition("/")[2] == name)

"""Where the names in this site's commands were, so that no command passes to a namesake by surprise."""

from __future__ import annotations

from collections.abc import Iterable

import msgspec

from lucos.common.clock import unix_s
from lucos.registry.client import Caller
from lucos.registry.table import Table

NAMES_MAX = 1000
REMOVED_S = 7 * 86_400.0
"""How long a removed name keeps meaning its last site."""


class Place(msgspec.Struct, frozen=True, array_like=True):
    """A name is in one of `sites`, or was `removed` from the only one. `time_s` is Unix time.

    `migrated`: it has left this site, so a VE file or a backup of that name means no new VE.
    `foreign`: it is known only as `SITE/NAME`, so the bare name in a file or a deletion means this site.
    """

    sites: tuple[str, ...]
    time_s: float
    removed: bool = False
    migrated: bool = False
    foreign: bool = False


class Places(msgspec.Struct, frozen=True):
    by_name: dict[str, Place]


PLACES = Table("sites/names/", Places)
"""One record for all admins, and one for each operator, who must not redirect the commands of others."""
_ADMINS = "+admins"


async def recall(agent: Caller, names: Iterable[str], operator: str = "") -> Place | None:
    records = [await PLACES.get(agent, user) for user in sorted({_ADMINS, operator or _ADMINS})]
    found = (it.by_name[name] for name in names for it in records if it and name in it.by_name)
    place = max(found, key=lambda each: each.time_s, default=None)
    return None if place and place.removed and unix_s() > place.time_s + REMOVED_S else place


async def remember(
    agent: Caller,
    names: Iterable[str],
    sites: Iterable[str],
    operator: str = "",
    *,
    removed: bool = False,
    migrated: bool = False,
    foreign: bool = False,
) -> None:
    new = dict.fromkeys(map(str.lower, names), Place((*sites,), unix_s(), removed, migrated, foreign))

    def added(known: Places | None) -> Places:
        places = (known.by_name if known else {}) | new
        return Places(dict(sorted(places.items(), key=lambda each: each[1].time_s)[-NAMES_MAX:]))

    await PLACES.update(agent, operator or _ADMINS, added)

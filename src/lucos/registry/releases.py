"""The release of each host, running or not, from the records of `control.roster`."""

from __future__ import annotations

from collections.abc import Sized

from msgspec import UNSET, Struct, UnsetType

from lucos.common.releases import is_before
from lucos.registry.client import Caller, records
from lucos.registry.encoding import value_of

MEMBER_PREFIX = "member/"
CONFIRMED_PREFIX = "sites/confirmed/"
UPGRADED = "0.5.0"


class _Reported(Struct, frozen=True):
    witness: bool | UnsetType = UNSET
    release: str | UnsetType = UNSET


class _Confirmed(Struct, frozen=True):
    upgraded: bool = False


def release_of(release: str | UnsetType, witness: bool | UnsetType) -> str:
    """A host's release, from the fields that it reports. 0.4.0 sets only `witness`, earlier ones neither."""
    return release or ("0.3.0" if witness is UNSET else "0.4.0")


async def hosts_before(caller: Caller, release: str) -> list[str]:
    """The hosts that have not reached `release`."""
    hosts = {record.key: value_of(record, _Reported) for record in await records(caller, MEMBER_PREFIX)}
    older = (key for key, host in hosts.items() if is_before(release_of(host.release, host.witness), release))
    return sorted(key.removeprefix(MEMBER_PREFIX) for key in older)


async def count_hosts(caller: Caller, seen: Sized) -> int:
    """The number of hosts, running or not, without witnesses. A cluster without records has those `seen`."""
    found = await records(caller, MEMBER_PREFIX)
    return sum(not value_of(record, _Reported).witness for record in found) or len(seen)


async def all_upgraded(caller: Caller) -> bool:
    """Whether no host of 0.4.0 remains. From then on, none can join."""
    return not await hosts_before(caller, UPGRADED)


async def all_sites_upgraded(caller: Caller) -> bool:
    """Whether `all_upgraded` holds here, and each autonomous site that ever answered has reported it."""
    others = (value_of(record, _Confirmed) for record in await records(caller, CONFIRMED_PREFIX))
    return all(site.upgraded for site in others) and await all_upgraded(caller)

"""The registry's record of each owner: its quota, and the names that it holds."""

from __future__ import annotations

from hashlib import sha256
from typing import NamedTuple

import msgspec

from lucos.common.errors import InputError
from lucos.model.vm.data_disk import OF_DISK
from lucos.registry.table import OnSplit, Scope, Table

ACCOUNTS_MAX = 2000
NAMES_MAX = 2000
"""Maximum number of names per owner."""


class Quota(msgspec.Struct, frozen=True, omit_defaults=True):
    """None is no limit."""

    cpus: int | None = None
    memory_mib: int | None = None
    disk_gib: int | None = None
    lans: tuple[str, ...] = ()
    ports: tuple[str, ...] = ()
    uplink: bool = False
    backups: int = 0
    backup_targets: tuple[str, ...] = ()
    pools: tuple[str, ...] = ()
    pool_gib: dict[str, int] = {}
    devices: dict[str, int] = {}

    @property
    def limits(self) -> tuple[int | None, ...]:
        return self.cpus, self.memory_mib, self.disk_gib

    @property
    def is_limited(self) -> bool:
        return any(limit is not None for limit in self.limits)


class Limits(NamedTuple):
    cpus: int = 0
    memory_mib: int = 0
    disk_gib: int = 0


class Share(NamedTuple):
    """`reserved` exceeds `limits` while the site may still use more, or may not know the limits."""

    limits: Limits = Limits()
    reserved: Limits = Limits()


class Division(msgspec.Struct, frozen=True):
    """A quota's shares by autonomous site. Without `weights`, all sites weigh the same.

    All sites last confirmed the shares at this `generation` of the directory, and after this `promotion`.
    """

    weights: dict[str, int] = {}
    shares: dict[str, Share] = {}
    revision: int = 0
    generation: int = 0
    promotion: str = ""


class Account(msgspec.Struct, frozen=True):
    """An owner's account. Objects from before `since_s` belong to an earlier user of the same name.

    `names` has VEs, batch jobs and data disks (`NAME+disk`), each with the time at which the owner got it. A
    name stays after a deletion, because volumes and their images do not record an owner.
    """

    owner: str
    since_s: float
    quota: Quota = Quota()
    names: dict[str, float] = {}
    division: Division | msgspec.UnsetType = msgspec.UNSET

    def quota_in(self, site: str) -> Quota:
        """The quota with a site's share as its limits. `site` is empty in a cluster that stands alone."""
        if not site or self.division is msgspec.UNSET:
            return self.quota
        share = self.division.shares.get(site, Share()).limits._asdict()
        limits = {field: limit for field, limit in share.items() if getattr(self.quota, field) is not None}
        return msgspec.structs.replace(self.quota, **limits)

    @property
    def upload_mark(self) -> str:
        """The suffix that identifies this owner's uploaded job inputs."""
        return sha256(f"{self.owner} {self.since_s}".encode()).hexdigest()[:16]

    def has_made(self, by: str, time_s: float) -> bool:
        return by == self.owner and time_s >= self.since_s


ACCOUNTS = Table("owner/", Account, on_split=OnSplit.DIVIDE, scope=Scope.CLUSTER, backed_up=True)


class Reservation(msgspec.Struct, frozen=True):
    """A name that a restored cluster had, and the account that held it, if any."""

    name: str
    owner: str = ""
    since_s: float = 0.0

    def is_for(self, account: Account) -> bool:
        return (self.owner, self.since_s) == (account.owner, account.since_s)


RESERVATIONS = Table("reserved-name/", Reservation, on_split=OnSplit.COPY, backed_up=True)


def stem_of(name: str) -> str:
    """The name in an account under which a VM, a volume or one of their images falls."""
    if "." in name:
        return name.partition(".")[0]
    disk, suffix, _ = name.partition(OF_DISK)
    return disk + suffix


def ports_in(text: str) -> range:
    first, _, last = text.partition("-")
    if not 0 < int(first) <= int(last or first) <= 65535:
        raise InputError(f"{text} is not a range of ports", hint="ports are 1 to 65535, as in 8000-8099")
    return range(int(first), int(last or first) + 1)

"""Requests about owners: quotas, ownership transfers and usage."""

from __future__ import annotations

from typing import Annotated, ClassVar, Literal

import msgspec

from lucos.api.requests.base import Command, Request
from lucos.model.safe_strings import LanOrNothing
from lucos.model.ve.backup import Count
from lucos.model.ve.owners import Limit, Month, Ports, QuotaRow, UsageRow, Weight
from lucos.model.vm.counted import DeviceTable
from lucos.model.vm.pools import PoolName


class Quotas(Request[list[QuotaRow]], frozen=True):
    """An operator gets only the own row, and those of the own groups."""


class SetQuota(Request[None], frozen=True):
    """`owner` is a user, `group:NAME` or `token:NAME`. Omitted limits are unchanged; -1 removes a limit.

    `inherit`: with the first quota, take over the resources already recorded under this owner.
    `shares`: the weights by which autonomous sites divide the limits; empty for equal shares.
    `pool_gib`: limits for some of the `pools`, in each autonomous site. It replaces all such limits.
    `devices`: sets the limits of these device classes, in each autonomous site. The default is 0.
    """

    owner: str
    cpus: Limit | None = None
    memory_mib: Limit | None = None
    disk_gib: Limit | None = None
    lans: Annotated[tuple[LanOrNothing, ...], msgspec.Meta(max_length=64)] | None = None
    ports: Annotated[tuple[Ports, ...], msgspec.Meta(max_length=64)] | None = None
    uplink: bool | None = None
    inherit: bool = False
    shares: dict[str, Weight] | None = None
    backups: Count | None = None
    backup_targets: (
        Annotated[
            tuple[Annotated[str, msgspec.Meta(min_length=1, max_length=32)], ...], msgspec.Meta(max_length=64)
        ]
        | None
    ) = None
    pools: Annotated[tuple[PoolName, ...], msgspec.Meta(max_length=64)] | None = None
    pool_gib: dict[str, Annotated[int, msgspec.Meta(ge=0, le=2**40)]] | None = None
    devices: DeviceTable | None = None
    subject_fields: ClassVar = ("owner",)


class RemoveQuota(Request[None], frozen=True):
    """Remove an owner's quota, and with it all rights. The owner's VEs, disks and images stay.

    `owner`: a user, group:NAME or token:NAME.
    """

    command: ClassVar = Command("quota rm", example="anna")
    owner: str
    subject_fields: ClassVar = ("owner",)


class DivideQuotas(Request[None], frozen=True):
    """Divide the quotas again, after an autonomous site was added, removed or promoted."""

    command: ClassVar = Command("quota divide")


class Give(Request[None], frozen=True):
    """Transfer a data disk, or a VE with its data disks and checkpoints, to another owner.

    `inherit`: also give the deleted disks that are kept under this name.
    """

    name: str
    owner: str
    kind: Literal["ve", "disk"] = "ve"
    inherit: bool = False


class Usage(Request[list[UsageRow]], frozen=True):
    """The hours used in a `month`, or in all that are kept.

    `local`: leave out other autonomous sites, whose VEs appear as `SITE/VE`. Warns of a missing site.
    """

    month: Month = ""
    owner: str = ""
    local: bool = False


class UsageCsv(Request[str], frozen=True):
    """As `usage`, as the text of a CSV file. Fails if a site is missing."""

    month: Month = ""
    owner: str = ""
    local: bool = False

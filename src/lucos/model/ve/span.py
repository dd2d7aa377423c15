"""A VE that spans autonomous sites has a part in each member site: a VE with the VMs that the site owns."""

from __future__ import annotations

from enum import StrEnum
from typing import Annotated

import msgspec

from lucos.model.safe_strings import MacOrNothing, Uuid, VmId

MEMBERS_MAX = 16


class SpanRef(msgspec.Struct, frozen=True):
    """Ties a part to its spanning VE.

    `id`: distinguishes the VE from unrelated VEs of the same name.
    `revision`: identifies the last change of the whole VE; empty if the part was detached.
    `temporary`: only migrations have made the span, which ends when one site has all VMs.
    """

    id: str
    revision: str = ""
    temporary: bool | msgspec.UnsetType = msgspec.UNSET


class SpanChange(StrEnum):
    """The command of an unfinished change."""

    NONE = ""
    APPLY = "apply"
    REMOVE = "rm"
    RENAME = "rename"
    ADD_SITE = "ve add-site"
    DROP_SITE = "ve drop-site"


class Safeguard(StrEnum):
    """A protection that depends on a site's hosts. Each value follows the word "lacks"."""

    COPY = "a second host for the disks"
    REMOTE_REPLICA = "a second site for the replica"
    FAILOVER = "three hosts for a failover"


class Home(msgspec.Struct, frozen=True):
    """The site that a VM has overflowed from. The VM returns when that has had capacity for `calm_s`.

    `safeguards`, `backed_up`: what the VM had there. `arrived_s`: the Unix time of its last migration.
    """

    site: Annotated[str, msgspec.Meta(pattern=r"^[\w.-]{1,63}\Z")]
    calm_s: Annotated[float, msgspec.Meta(ge=0)]
    safeguards: tuple[Safeguard, ...]
    backed_up: bool
    arrived_s: float = 0.0


class PartVm(msgspec.Struct, frozen=True):
    """The values that a VM keeps if its VE file does not set them."""

    mac: MacOrNothing
    uuid: Uuid
    memory_mib: int
    protected: bool | msgspec.UnsetType = msgspec.UNSET


class PartState(msgspec.Struct, frozen=True):
    """What one site has under a VE's name.

    `span`: null if the name is free. Its id is empty for an ordinary VE.
    `members`: the member sites, as this site knows them.
    `vms`: the VMs that this site owns.
    `stopped`: whether all these VMs are stopped.
    `moving`: the VMs that migrate from or to this site, each with the other site.
    `mtu`: the largest MTU that this site allows for a new network.
    `disks`: the data disks that this site has, among those asked for.
    `moves_whole`: whether all hosts of this site know temporary spans. Release 0.4.0 does not.
    """

    span: SpanRef | None = None
    members: tuple[str, ...] = ()
    pending: SpanChange = SpanChange.NONE
    vms: dict[VmId, PartVm] = {}
    stopped: bool = True
    moving: dict[VmId, str] = {}
    mtu: int = 0
    disks: tuple[str, ...] = ()
    moves_whole: bool = False

"""Requests about virtual environments and fleets."""

from __future__ import annotations

from typing import Annotated, ClassVar

import msgspec

from lucos.api import answers
from lucos.api.answers import (
    Outcome,
    VeRow,
)
from lucos.api.requests.base import Command, Request
from lucos.model import Instance, Restart, VirtualEnvironment, VmSpec
from lucos.model import Plan as PlanToApply
from lucos.model.tags import Tags
from lucos.model.ve.departure import Departure
from lucos.model.ve.edits import Edited, Edits, VeSettings
from lucos.model.ve.fleet import Fleet
from lucos.model.ve.nearness import Nearness
from lucos.model.ve.rename import NameChange, Renamed
from lucos.model.ve.span import PartState, SpanChange
from lucos.model.vefile import VeFile as VeFile
from lucos.model.vm.counted import DeviceTable
from lucos.model.vm.fields import WITH_OPTION, with_settings


class Ves(Request[list[VeRow]], frozen=True):
    """`tags`, here and below: select the VEs that have all of them. It is an error if there is none."""

    tags: Tags = ()


class Run(Request[VeRow], frozen=True):
    """Start the VE of a `file`. After `timeout_s`, if it is given, the agent stops waiting for the hosts.

    `ve`, here and below: a record instead of the file. The agent checks it alike, and ignores its state.
    """

    ve: VirtualEnvironment | None = None
    timeout_s: float | None = None
    file: VeFile | None = None


@with_settings(WITH_OPTION, lambda row: (bool, False) if row.kind is bool else (row.kind | None, None))
class Launch(Request[VeRow], frozen=True):
    """Start a VE with one VM. `publish`: each is `PORT` or `PORT:PORT`, and for UDP ends in `/udp`.

    With `ipv6` these ports also take IPv6. The VE gets the `tags`. `cpu` is 1, or that of a template.
    """

    image: str
    name: str
    cpu: int | None = None
    memory_mib: int | None = None
    disk_gib: int = 0
    publish: tuple[str, ...] = ()
    lan: str = ""
    restart: Restart | None = None
    ssh_keys: tuple[str, ...] = ()
    tags: Tags = ()
    timeout_s: float | None = None
    ipv6: bool = False
    pool: str = ""
    devices: DeviceTable | None = None


class Deploy(Request[list[Outcome]], frozen=True):
    """When the client goes away, no more VMs start. A `count` replaces those in the `file`."""

    fleet: Fleet | None = None
    file: VeFile | None = None
    count: Annotated[int, msgspec.Meta(ge=0)] = 0


class Plan(Request[answers.Proposal], frozen=True):
    """Without a VE: a plan that fixes all violations.

    `keep_stopped`: change stopped VMs without starting them. `apply` needs the same value.
    `reimage`: VMs that get a new boot disk even if their `image` is unchanged, from its newest version.
    """

    ve: VirtualEnvironment | None = None
    file: VeFile | None = None
    keep_stopped: bool = False
    reimage: tuple[str, ...] | msgspec.UnsetType = msgspec.UNSET


class Apply(Request[list[Outcome]], frozen=True):
    """`plan`, `revision`: those of a `Proposal`. It is refused if the VE has another revision by now.

    `reimage`: the proposal's `reimaged`. No other boot disk is replaced.
    """

    ve: VirtualEnvironment | None = None
    plan: PlanToApply | None = None
    timeout_s: float | None = None
    file: VeFile | None = None
    revision: str = ""
    keep_stopped: bool = False
    reimage: tuple[str, ...] | msgspec.UnsetType = msgspec.UNSET


class GetSettings(Request[VeSettings], frozen=True):
    """The settings that `edit` changes, of one VM or of all VMs of a VE."""

    target: str


class Edit(Request[Edited], frozen=True):
    """Change the stored VE file for one VM, or for all VMs of a VE, and apply it. Stopped VMs stay stopped.

    A `dry_run` only plans. With the `revision` of `getsettings` or of a dry run, the edit is refused if the
    VE has changed since.
    """

    target: str
    edits: Edits = Edits()
    dry_run: bool = False
    revision: str = ""
    timeout_s: float | None = None


class Rename(Request[Renamed], frozen=True):
    """Give a VE or a VM a new `name`. `restart` allows running VMs to shut down and start again.

    A VE and its only VM that share a name both get the new name, unless `name` is a full id (`VE.NAME`).
    """

    target: str
    name: str
    restart: bool = False
    dry_run: bool = False


class Suspend(Request[list[Outcome]], frozen=True):
    ve: str = ""
    tags: Tags = ()


class Near(Request[Nearness], frozen=True):
    """What the rule `near` knows of a VE's users, and why its VMs move or stay."""

    ve: str


class TagVe(Request[Outcome], frozen=True):
    """Add and remove tags of a VE."""

    ve: str
    add: Tags = ()
    remove: Tags = ()


class AddSite(Request[list[str]], frozen=True):
    """Extend a VE to another autonomous site, and list its sites.

    `ve`: the VE.
    `member`: the site to add.
    """

    command: ClassVar = Command("ve add-site", example="shop lyon")
    ve: str
    member: str


class DropSite(Request[list[str]], frozen=True):
    """Remove autonomous sites from a VE, and list its remaining sites.

    `ve`: the VE.
    `members`: the sites to remove, separated by commas.
    `lost`: confirm that these sites are off permanently, and give up their VMs.
    """

    command: ClassVar = Command("ve drop-site", example="shop lyon")
    ve: str
    members: str
    lost: bool = False


class GetPart(Request[PartState], frozen=True):
    """What this site has of a VE, and which of the data `disks`."""

    ve: str
    disks: tuple[str, ...] = ()


class PlanPart(Request[answers.Proposal], frozen=True):
    """Plan this site's part of the whole `ve`, whose `sites` divide its VMs."""

    ve: VirtualEnvironment
    keep_stopped: bool = False
    reimage: tuple[str, ...] | msgspec.UnsetType = msgspec.UNSET


class RecordPart(Request[list[str]], frozen=True):
    """Store the whole `ve`, if this site's part is still at `revision` and owns exactly `vms` (null: any).

    A `dry_run` only checks the VE, and returns the images that this site lacks.
    `booted` has the running specs of migrating VMs with pending changes.
    `migrating` has the VMs that an admin moves to or from this site.
    """

    ve: VirtualEnvironment
    pending: SpanChange = SpanChange.NONE
    revision: str = ""
    vms: tuple[str, ...] | None = None
    dry_run: bool = False
    booted: tuple[VmSpec, ...] = ()
    migrating: tuple[str, ...] = ()


class DescribePart(Request[Departure], frozen=True):
    """Check that these `vms` can leave this site, and describe them."""

    ve: str
    vms: tuple[str, ...]


class CheckPart(Request[dict[str, str]], frozen=True):
    """Check that `site`, or its `host`, can take these `vms` of `ve`. Returns the hosts that rules need.

    With `force`, their floating IPs may be in use.
    """

    ve: VirtualEnvironment
    vms: tuple[Instance, ...]
    site: str
    host: str = ""
    force: bool = False


class SendPart(Request[list[Outcome]], frozen=True):
    """Migrate `vms` to a `site` of their VE, each to its host ("": any). `overbook` ignores CPU load.

    With `history`, a part without VMs gives that site its checkpoints and backups.
    """

    ve: str
    site: str
    vms: dict[str, str] = {}
    overbook: bool = False
    history: bool = False


class RenamePart(Request[Renamed], frozen=True):
    """As `rename`, for this site's part of `ve`, and its record of the whole."""

    ve: str
    names: NameChange
    restart: bool = False
    dry_run: bool = False


class ApplyPart(Request[list[Outcome]], frozen=True):
    """As `apply`, for this site's part of the whole `ve`."""

    ve: VirtualEnvironment
    plan: PlanToApply
    timeout_s: float | None = None
    revision: str = ""
    keep_stopped: bool = False
    reimage: tuple[str, ...] | msgspec.UnsetType = msgspec.UNSET


class DetachPart(Request[None], frozen=True):
    """Turn this site's part into an ordinary VE, if it is still at `revision` and owns exactly `vms`."""

    ve: str
    revision: str
    vms: tuple[str, ...] = ()

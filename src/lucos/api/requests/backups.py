"""Requests about backups. `target` is a target's name, and is optional if there is only one target."""

from __future__ import annotations

from typing import Annotated, ClassVar

import msgspec
from msgspec import Meta

from lucos.api.answers import Outcome, RecoveryRow
from lucos.api.backups import (
    BackupRow,
    BackupsPruned,
    BackupVerification,
    ScheduleRow,
    TargetAccess,
    TargetRow,
)
from lucos.api.requests.base import Request
from lucos.model import VirtualEnvironment
from lucos.model.names import VeName
from lucos.model.tags import Tag, Tags
from lucos.model.ve.backup import Keep, Schedule, TargetName


class AddTarget(Request[str], frozen=True):
    """Answers the new key. If `address` has backups already, it needs their `key`, and answers "".

    `scrub_days`: the length of a scrub cycle, 0 for none. By default unchanged, or 30 for a new target.
    """

    name: TargetName
    address: str
    key: str = ""
    credentials: dict[str, str] | None = None
    append_only: bool = False
    scrub_days: Annotated[int, msgspec.Meta(ge=0, le=3650)] | None = None


class OfferTarget(Request[list[str]], frozen=True):
    """Let the `sites` of a selector back up to a target; "" withdraws the offer. Answers these sites.

    `schedule` is for their VEs whose files have none. `site_limit_gib` is the space for each site; 0 means
    as much as stays free on a drive, and 1 TiB on S3. By default, both are unchanged.
    `dry_run` checks the login and the arguments, but not the target.
    """

    name: TargetName
    sites: str
    schedule: Schedule | None = None
    site_limit_gib: Annotated[int, Meta(ge=0, le=2**30)] | None = None
    dry_run: bool = False


class Targets(Request[list[TargetRow]], frozen=True):
    pass


class ShowTargetKey(Request[TargetAccess], frozen=True):
    target: str = ""


class RemoveTarget(Request[None], frozen=True):
    """Remove the target and its key from the cluster. The backups stay."""

    name: str


class RunBackup(Request[list[Outcome]], frozen=True):
    """Back up a `ve`, the VEs with the `tags`, or `+luc`. An outcome's `image` is the backup's id."""

    ve: str = ""
    target: str = ""
    note: Annotated[str, Meta(max_length=200)] = ""
    tags: Tags = ()
    subject_fields: ClassVar = ("ve",)


class Backups(Request[list[BackupRow]], frozen=True):
    """Oldest first. Without `ve`, lists all."""

    ve: str = ""
    target: str = ""


class RestoreBackup(Request[list[Outcome]], frozen=True):
    """Restore the newest backup of `ve`, or the given `backup`, as a new VE. A `name` makes it a copy.

    `force`: restore even if a pool or the image store may lack free space.
    """

    ve: str = ""
    target: str = ""
    backup: str = ""
    name: str = ""
    network: bool = True
    rules: bool = True
    force: bool = False
    subject_fields: ClassVar = ("name", "ve", "backup")


class BrowseBackup(Request[None], frozen=True):
    """Open the files of a backup's `disk`. The first answer lists the file systems that need `volume`.

    Each line `{"path": PATH}` then gets the `entries` of a folder. With `"download": true` it gets the
    file, or a tar archive of the folder: answers in base64, and null after the last one.
    """

    carries_bytes: ClassVar[bool] = True

    backup: str
    disk: str
    target: str = ""
    volume: str = ""


class ReadBackup(Request[tuple[int, int]], frozen=True):
    """Open the bytes of a backup's `disk`. Answers the sizes of the disk and of its chunks.

    Each line with the index of a chunk then gets that chunk in base64. Missing bytes are zeros.
    """

    carries_bytes: ClassVar[bool] = True

    backup: str
    disk: str
    target: str = ""


class VerifyBackups(Request[BackupVerification], frozen=True):
    """Read back all backups, those of `ve`, or one. `boot` verifies one backup, and test-boots it."""

    ve: str = ""
    target: str = ""
    backup: str = ""
    boot: bool = False
    boot_timeout_s: Annotated[float, Meta(gt=0)] = 300.0
    subject_fields: ClassVar = ("ve", "backup", "target")


class PlanPrune(Request[list[BackupRow]], frozen=True):
    """List the backups, with the reasons why each is `kept`. Retention is `keep`, or else the schedules'."""

    ve: str = ""
    target: str = ""
    keep: Keep | None = None


class PruneBackups(Request[BackupsPruned], frozen=True):
    """Delete the backups in `remove`, then unused data. `abandon` takes ids from `waiting_for`."""

    target: str = ""
    remove: tuple[str, ...] = ()
    abandon: tuple[str, ...] = ()


class AddSchedule(Request[None], frozen=True):
    """Gives all VEs with the `tag` this schedule. It replaces the tag's schedule for the same target."""

    tag: Tag
    schedule: Schedule
    subject_fields: ClassVar = ("tag",)


class Schedules(Request[list[ScheduleRow]], frozen=True):
    pass


class RemoveSchedule(Request[None], frozen=True):
    """Without `target`, removes all schedules of the tag."""

    tag: Tag
    target: str = ""
    subject_fields: ClassVar = ("tag",)


class RestoreLuc(Request[list[str]], frozen=True):
    """Restore the missing records from a cluster `backup`. Returns the names of the VEs in that backup."""

    access: TargetAccess
    backup: str


class ProtectVe(Request[None], frozen=True):
    """Approve the standby copy of a VE of `site`, by default of this site. `undo`: delete its copies here."""

    ve: VeName
    site: str = ""
    undo: bool = False


_StandbyId = Annotated[str, Meta(max_length=64)]
_Bytes = Annotated[int, Meta(ge=0, le=2**60)]


class StandbyOffer(msgspec.Struct, frozen=True):
    ve: VirtualEnvironment
    standby_id: _StandbyId
    disks_bytes: tuple[_Bytes, ...]


class OfferStandby(Request[StandbyOffer], frozen=True):
    """A step of `protectve`: describe a VE for the site that is to hold its copy."""

    ve: VeName


class HoldStandby(Request[None], frozen=True):
    """A step of `protectve`: let `site`, by default the one that forwards this, send the disks of `ve`.

    `total_bytes` count against an owner's quota. `renews`: only if this site holds a copy of the VE already.
    """

    ve: VirtualEnvironment
    standby_id: _StandbyId
    largest_disk_bytes: _Bytes
    site: str = ""
    total_bytes: _Bytes = 0
    renews: bool = False


class ConfirmStandby(Request[None], frozen=True):
    """A step of `protectve`: start to send the disks of `ve` to `site`."""

    ve: VeName
    site: Annotated[str, Meta(pattern=r"^[a-z0-9_.-]{1,63}\Z", description="a site's name in lower case")]
    standby_id: _StandbyId


class RecoverSite(Request[list[RecoveryRow]], frozen=True):
    """Start a lost site's VEs, or one `ve`, from their standby copies. Without `site_is_off`, only check.

    `name`, `network` and `rules` are as in `restorebackup`. With the Unix time `before_s`, use the newest
    daily copies that arrived before then. `approve` accepts privileges that a VE got after its approval.
    With `holder`, use only the copies in that site. `standby` is the site for the new copies.
    """

    site: str
    ve: str = ""
    name: str = ""
    network: bool = True
    rules: bool = True
    site_is_off: bool = False
    before_s: float | None = None
    approve: bool = False
    holder: str = ""
    standby: str = ""

    @property
    def subject(self) -> str:
        return f"{self.site}/{self.ve}".rstrip("/")


class HeldCopy(msgspec.Struct, frozen=True):
    """A standby copy in `holder`. `runs_as` is the VE that a recovery has made of it there."""

    cell_number: int
    ve: VeName
    standby_id: _StandbyId
    holder: str = ""
    data_s: float = 0.0
    ended_s: float = 0.0
    recovered: bool = False
    runs_as: str = ""
    after: tuple[str, ...] = ()
    vms: tuple[str, ...] = ()
    admin_keys: tuple[bytes, ...] = ()

    @property
    def key(self) -> str:
        return f"{self.cell_number}/{self.ve}"


class Holdings(msgspec.Struct, frozen=True):
    """`running` says since when this site has each of `HeldCopy.vms`; 0 if the VM has no standby copy.

    `sent` are copied to the lost site.
    """

    copies: tuple[HeldCopy, ...]
    running: dict[str, float]
    sent: tuple[VeName, ...]


class SignedOrder(msgspec.Struct, frozen=True):
    time_s: float
    proof: bytes


class ListCopies(Request[Holdings], frozen=True):
    """A step of `recoversite`: this site's standby copies of the VEs of `site`."""

    site: str


class RecoverCopy(Request[float], frozen=True):
    """A step of `recoversite`: start one copy. Without `order`, only check. Answers the time of the data."""

    copy: HeldCopy
    options: RecoverSite
    order: SignedOrder | None = None
    subject_fields: ClassVar = ("copy",)


class Replacement(msgspec.Struct, frozen=True):
    """What a new server gets. A VE without `data_s` was recovered, and moves back with its current data."""

    settings: tuple[str, ...]
    ves: tuple[RecoveryRow, ...]
    has_joined: bool = False


class ReplaceSite(Request[Replacement], frozen=True):
    """Let a new server take over the lost autonomous `site`. Without `site_is_off` or `restore`, only check.

    `site_is_off` removes the old hosts, and lets a server join under the name. Once it has joined, `restore`
    gives it the settings and VEs. `again` also gives up a server whose takeover is unfinished.
    `holders` are further sites whose copies count. The other arguments are as in `recoversite`.
    """

    site: str
    site_is_off: bool = False
    restore: bool = False
    again: bool = False
    holders: tuple[str, ...] = ()
    network: bool = True
    rules: bool = True
    before_s: float | None = None
    approve: bool = False
    subject_fields: ClassVar = ("site",)


class ReturnCopy(Request[None], frozen=True):
    """A step of `replacesite`: let the new server fetch a copy. `done`: the VE is there."""

    copy: HeldCopy
    order: SignedOrder
    done: bool = False
    subject_fields: ClassVar = ("copy",)


class TakeOverCopy(Request[float], frozen=True):
    """A step of `replacesite`: fetch a copy, and start it. Answers the time of the data."""

    copy: HeldCopy
    options: RecoverSite
    subject_fields: ClassVar = ("copy",)

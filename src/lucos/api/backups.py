"""The results of operations on backups."""

from __future__ import annotations

import msgspec

from lucos.model import Outcome
from lucos.model.ve.backup import Schedule
from lucos.model.ve.rename import NameChange

OF_CLUSTER = "+luc"
"""The reserved name of cluster backups. It is not a valid VE name."""


class BackupRow(msgspec.Struct, frozen=True):
    """A backup.

    `name`: its VE, or `+luc` for a backup of the cluster itself. Empty if its manifest is damaged.
    `time_s`: Unix time of the state that it captures.
    `luc`: the id of the cluster that made it. `foreign`: that is not the asked cluster.
    `disks`: the size in bytes of each: VMs by their ids, data disks as `NAME+disk`, images as `image:NAME`.
    `data_bytes`: how much of them is not empty. `sent_bytes`: what the target did not have before.
    `damaged`: the last verification has found damage.
    `kept`: in the plan of a prune, the reasons to retain it; empty if it is to be deleted.
    `number`: higher than that of each earlier backup of its name, whatever the clocks said.
    `boards`: fingerprints of its VMs' SMBIOS UUIDs. They differ for a new VE that reuses a name.
    `renames`: the renames of its VE since. `name` and `disks` have the new names.
    `last_rename`: the number of the cluster's last rename before the backup.
    `earlier`: a later VE of its name has backups, too.
    `host`: the host that made it. Empty for backups of earlier releases.
    `site`: the autonomous site that made it. After its VE has moved, `luc` is the id of the new site.
    `owner`, `account_since_s`: the owner with a quota who had the VE then, and the start of that quota.
    `charge`: `manual` or `scheduled` if it counts against that quota; empty if an admin ordered it.
    """

    id: str
    name: str
    time_s: float
    luc: str = ""
    foreign: bool = False
    note: str = ""
    disks: dict[str, int] = {}
    data_bytes: int = 0
    sent_bytes: int = 0
    damaged: bool = False
    kept: tuple[str, ...] = ()
    number: int = 0
    boards: tuple[str, ...] = ()
    earlier: bool = False
    host: str = ""
    last_rename: int = 0
    renames: tuple[NameChange, ...] = ()
    owner: str = ""
    account_since_s: float = 0.0
    charge: str = ""
    site: str = ""

    @property
    def made_as(self) -> str:
        """The VE's name in the manifest."""
        return self.renames[0].old_ve if self.renames else self.name

    def stored_as(self, disk: str) -> str:
        """The name of one of `disks` in the manifest."""
        for names in reversed(self.renames):
            disk = names.reversed().vm(disk)
        return disk


class TargetRow(msgspec.Struct, frozen=True):
    """A backup target, without its secrets.

    `address`: a folder, `s3://BUCKET/PREFIX` or `site://SITE/TARGET`. Empty for operators.
    `append_only`: the cluster deletes nothing there by itself.
    `scrub_days`: the length of a scrub cycle; 0 if the target is not scrubbed.
    `runner`: the host that makes the scheduled backups now.
    `for_sites`: the selector of the sites to which it is offered. `site_limit_gib`: see `offertarget`.
    `schedule`: for the VEs of these sites whose files have none.
    """

    name: str
    address: str
    append_only: bool = False
    runner: str = ""
    scrub_days: int = 0
    schedule: Schedule | None = None
    for_sites: str = ""
    site_limit_gib: int = 0


class TargetAccess(msgspec.Struct, frozen=True):
    """All that a program needs to open a target. `credentials` are those of S3, by their `AWS_*` names."""

    address: str
    key: str
    credentials: dict[str, str] = {}


class ScheduleRow(msgspec.Struct, frozen=True):
    """A schedule, for one VE and one target. Without a `ve`, no VE has its `tag`.

    `tag`: the tag that selects the VE; empty if the schedule is in the VE file, or is the target's.
    `last_s`, `due_s`: Unix times of the newest backup and of the next; 0 for none.
    `trouble`: why the backup is old, or has failed.
    """

    ve: str
    target: str
    tag: str
    schedule: Schedule
    last_s: float = 0.0
    due_s: float = 0.0
    trouble: str = ""


class BackupVerification(msgspec.Struct, frozen=True):
    """How many `backups` were read back, with `size_bytes` of data.

    `damaged`: the cause, by the backup's id. `booted`: an outcome for each VM that was started as a test.
    `repaired`: how many damaged chunks were replaced by good copies.
    """

    backups: int
    size_bytes: int
    damaged: dict[str, str] = {}
    booted: tuple[Outcome, ...] = ()
    repaired: int = 0


class BackupsPruned(msgspec.Struct, frozen=True):
    """The ids of the backups that were `removed`, and the `freed_bytes`.

    `waiting_for`: by id, the backups and prunes under way for which data stays until a later prune.
    `restores`: the same for restores. They outlast their hosts.
    """

    removed: tuple[str, ...]
    freed_bytes: int
    waiting_for: dict[str, str] = {}
    restores: dict[str, str] = {}

"""Decides whose a backup is, and which backups a quota allows. Sans-IO."""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from lucos.api.backups import BackupRow
from lucos.common.errors import Refused
from lucos.environments.accounts import Account, Quota
from lucos.environments.backups.retention import is_of
from lucos.model import VirtualEnvironment
from lucos.model.ve.backup import Schedule

MANUAL, SCHEDULED = "manual", "scheduled"
"""The values of `BackupRow.charge`."""
EVERY_MIN_S = 3600.0


def may_use(quota: Quota, target: str | None) -> bool:
    """None stands for all targets."""
    return quota.backups > 0 and (
        not quota.backup_targets or (target or "") in map(str.lower, quota.backup_targets)
    )


def is_labelled(account: Account, row: BackupRow) -> bool:
    """Names are reused, so the account's start must match. An account of `--inherit` has no start."""
    same = row.account_since_s == account.since_s if account.since_s else not row.foreign
    return row.owner == account.owner and same


def is_own(account: Account, row: BackupRow, ves: Mapping[str, VirtualEnvironment]) -> bool:
    """Whether the VE was the owner's at the backup, and is not now another owner's."""
    ve = ves.get(row.name)
    return is_labelled(account, row) and not (ve and ve.owner != account.owner and is_of(row, ve))


def schedule_fault(quota: Quota, schedule: Schedule) -> str:
    """Why an owner cannot have this schedule; "" if the quota allows it."""
    if not quota.backups:
        return "the quota has no backups"
    if not may_use(quota, schedule.target):
        return f"its target must be {' or '.join(quota.backup_targets)}"
    if schedule.every_s < EVERY_MIN_S:
        return 'every must be at least "1 h"'
    if not 0 < sum(schedule.counts.values()) < quota.backups:
        return f"it needs keep_* numbers whose sum is below the quota of {quota.backups} backups"
    return ""


def check_backup_quota(account: Account, target: str, rows: Iterable[BackupRow], under_way: int) -> None:
    """`rows` are the owner's part of a prune's plan. Scheduled backups that await the prune are free."""
    limit = account.quota.backups
    used = under_way + sum(row.charge == MANUAL or bool(row.charge and row.kept) for row in rows)
    if used >= limit:
        raise Refused(
            f"the quota of {account.owner} is {limit} backups on {target}, and {used} are taken",
            hint="luc backup rm deletes one; an admin can raise the limit with luc quota set --backups",
        )

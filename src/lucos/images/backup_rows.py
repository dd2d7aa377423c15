"""The backups of a repository as users see them, with or without an agent."""

from __future__ import annotations

from lucos.api.backups import BackupRow, BackupsPruned, BackupVerification, TargetAccess
from lucos.images.backups import Pruned, Repository, Target, Verified

LUC, NOTE = "luc", "note"
"""Labels of a backup."""


def target_of(access: TargetAccess) -> Target:
    return Target(access.address, access.key, access.credentials)


def rows_of(repository: Repository, luc: str = "") -> list[BackupRow]:
    """Oldest first. With the id of a `luc`, those of others are `foreign`."""
    damaged = repository.damaged()
    return [
        BackupRow(
            backup.id,
            backup.name,
            backup.time_s,
            luc=backup.labels.get(LUC, ""),
            foreign=luc not in ("", backup.labels.get(LUC, "")),
            note=backup.labels.get(NOTE, ""),
            disks={name: disk.size_bytes for name, disk in backup.disks.items()},
            data_bytes=sum(stream.data_bytes for _, stream in backup.streams()),
            sent_bytes=backup.sent_bytes,
            damaged=backup.id in damaged,
        )
        for backup in repository.backups()
    ]


def verification_of(verified: Verified) -> BackupVerification:
    return BackupVerification(verified.backups, verified.size_bytes, dict(verified.damaged))


def pruned_of(removed: tuple[str, ...], pruned: Pruned) -> BackupsPruned:
    waits = {each.id: f"the {each.kind} of {each.name} on {each.host}" for each in pruned.waiting_for}
    return BackupsPruned(removed, pruned.freed_bytes, waits)

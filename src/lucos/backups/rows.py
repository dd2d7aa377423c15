"""The backups of a repository as users see them, with or without an agent."""

from __future__ import annotations

from lucos.api.backups import BackupRow, BackupsPruned, BackupVerification, TargetAccess
from lucos.environments.backups.retention import in_order
from lucos.storage.repository import Backup, Pruned, Repository, Target, Verified

LUC, NOTE, NUMBER, BOARDS, HOST = "luc", "note", "number", "boards", "host"
OWNER, ACCOUNT, CHARGE = "owner", "account", "charge"
"""Labels of a backup."""
LAST_RENAME, SITE = "last_rename", "site"


def target_of(access: TargetAccess) -> Target:
    return Target(access.address, access.key, access.credentials)


def rows_of(repository: Repository, luc: str = "", known: dict[str, Backup] | None = None) -> list[BackupRow]:
    """List backups, oldest first. Those of clusters other than `luc` are `foreign`. `known` is a cache."""
    damaged, found = repository.damaged(), repository.manifests(known)
    whole = [each for each in found.values() if isinstance(each, Backup)]
    lucs = {each.labels.get(LUC, "") for each in whole}
    own = {luc} if luc else lucs if len(lucs) == 1 else set()
    rows = [BackupRow(name, "", 0.0, damaged=True) for name in sorted(found.keys() - {it.id for it in whole})]
    rows += [
        BackupRow(
            backup.id,
            backup.name,
            backup.time_s,
            luc=backup.labels.get(LUC, ""),
            foreign=backup.labels.get(LUC, "") not in own,
            note=backup.labels.get(NOTE, ""),
            disks={name: disk.size_bytes for name, disk in backup.disks.items()},
            data_bytes=backup.data_bytes,
            sent_bytes=backup.sent_bytes,
            damaged=backup.id in damaged,
            number=int(number) if (number := backup.labels.get(NUMBER, "")).isdecimal() else 0,
            last_rename=int(last) if (last := backup.labels.get(LAST_RENAME, "")).isdecimal() else 0,
            boards=tuple(backup.labels.get(BOARDS, "").split()),
            host=backup.labels.get(HOST, ""),
            site=backup.labels.get(SITE, ""),
            owner=backup.labels.get(OWNER, ""),
            account_since_s=_time_s(backup.labels.get(ACCOUNT, "")),
            charge=backup.labels.get(CHARGE, ""),
        )
        for backup in whole
    ]
    return in_order(rows)


def _time_s(label: str) -> float:
    return float(label) if label.replace(".", "", 1).isdecimal() else 0.0


def verification_of(verified: Verified) -> BackupVerification:
    return BackupVerification(
        verified.backups, verified.size_bytes, dict(verified.damaged), repaired=verified.repaired
    )


def pruned_of(removed: tuple[str, ...], pruned: Pruned) -> BackupsPruned:
    waits, restores = {}, {}
    for each in pruned.waiting_for:
        if each.kind == "restore":
            restores[each.id] = f"a restore of {each.name}"
        else:
            waits[each.id] = (
                f"the backup of {each.name} on {each.host}" if each.name else f"the session {each.id}"
            )
    return BackupsPruned(removed, pruned.freed_bytes, waits, restores)

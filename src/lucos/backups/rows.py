"""The backups of a repository as users see them, with or without an agent."""

from __future__ import annotations

from lucos.api.backups import BackupRow, BackupsPruned, BackupVerification, TargetAccess
from lucos.environments.backups.retention import in_order
from lucos.model.ve.backup import REMOTE
from lucos.storage.repository import Backup, Pruned, Repository, Target, Verified
from lucos.storage.repository.target import site_in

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
    origins = _origins(repository.address, whole, luc)
    lucs = {*origins.values()}
    own = {luc} if luc else lucs if len(lucs) == 1 else set()
    rows = [BackupRow(name, "", 0.0, damaged=True) for name in sorted(found.keys() - {it.id for it in whole})]
    rows += [
        BackupRow(
            backup.id,
            backup.name,
            backup.time_s,
            luc=origins[backup.id],
            foreign=origins[backup.id] not in own,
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


def _origins(address: str, backups: list[Backup], luc: str) -> dict[str, str]:
    """The cluster of each backup. In a site's own repository, the site and its replacements count as one."""
    origins = {each.id: each.labels.get(LUC, "") for each in backups}
    if address.startswith(REMOTE) or (site_in(address) and not luc):
        of_site = sorted((each.time_s, each.id) for each in backups if SITE in each.labels)
        origins |= {backup: luc or origins[of_site[-1][1]] for _, backup in of_site}
    return origins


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

"""The cluster backup: the cluster's identity, and the registry records that do not depend on its hosts.

It contains no keys that authenticate hosts: a stolen host has the target's key, and may still read backups.
"""

from __future__ import annotations

from pathlib import Path

import msgspec

from lucos.api.backups import OF_CLUSTER, BackupRow, TargetAccess
from lucos.backups.rows import rows_of, target_of
from lucos.cluster import pki
from lucos.cluster.authorities import Authorities, parse_authorities, read_authorities
from lucos.cluster.join.config_files import CONFIG, OURS, unwritable
from lucos.cluster.join.token import fingerprint
from lucos.common.atomic_files import write_durably
from lucos.common.errors import EnvironmentMissing, OperationFailed, Refused
from lucos.control.agent import AgentContext
from lucos.environments.backups.retention import choose
from lucos.environments.records.ves import VES
from lucos.storage.repository import Repository

DOCUMENT = "luc"


class Saved(msgspec.Struct, frozen=True):
    """A cluster backup. `authorities` is ca.pem. `ves` has only names: each VE has its own backups."""

    authorities: bytes
    records: dict[str, bytes]
    ves: list[str]


async def collect(agent: AgentContext) -> bytes:
    try:
        authorities = Path(agent.config.security.ca).read_bytes()
    except OSError as error:
        raise EnvironmentMissing(f"cannot read {error.filename}: {error.strerror}") from None
    tables = [table for table in agent.tables if table.backed_up]
    records = {record.key: record.value for table in tables for record in await table.records(agent)}
    ves = [VES.name(record.key) for record in await VES.records(agent)]
    return msgspec.json.encode(Saved(authorities, records, ves))


def saved_in(repository: Repository, backup: str) -> Saved:
    try:
        return msgspec.json.decode(repository.document(repository.backup(backup), DOCUMENT), type=Saved)
    except msgspec.MsgspecError as error:
        hint = "use the release of LUC OS that made it, or a later one"
        raise OperationFailed(f"the backup {backup} cannot be read: {error}", hint=hint) from None


def _authorities_in(directory: Path) -> Authorities | None:
    try:
        return read_authorities(directory / "ca.pem")
    except (OSError, ValueError):
        return None


def put_authority(directory: Path, access: TargetAccess, backup: str) -> BackupRow:
    """Create a successor of the backup's CA, for `luc cluster create` to use. Idempotent."""
    with Repository.open(target_of(access)) as repository:
        row = choose(rows_of(repository), OF_CLUSTER, backup)
        old = parse_authorities(saved_in(repository, row.id).authorities)
    own = _authorities_in(directory)
    begun = own is not None and own.luc == old.luc and not old.has_or_had(bytes.fromhex(own.used))
    there = [name for name in OURS if (directory / name).exists()]
    if CONFIG in there and not begun:
        hint = "luc cluster leave takes it out; to restore only VEs here, use luc backup target add"
        raise Refused("this host is a member of a cluster already", hint=hint)
    if there and not begun:
        raise Refused(f"{directory / there[0]} is there already", hint="move it away")
    if CONFIG in there or "ca.key" in there:
        return row
    new = pki.next_authority(old.certificates[old.used])
    text = old.with_new(new.certificate).text([fingerprint(new.certificate).hex()])
    try:
        directory.mkdir(mode=0o711, parents=True, exist_ok=True)
        write_durably(directory / "ca.pem", text)
        write_durably(directory / "ca.key", pki.key_text(new.key))
    except OSError as error:
        raise unwritable(error) from None
    return row

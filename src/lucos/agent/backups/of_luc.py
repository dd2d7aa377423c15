"""The backup of the LUC itself: its authority, and those records that mean something without its hosts."""

from __future__ import annotations

from pathlib import Path

import msgspec

from lucos.actors.durable import write_durably
from lucos.agent.alerts.receivers import RECEIVERS
from lucos.agent.backups import registry
from lucos.agent.cluster.authorities import parse_authorities
from lucos.agent.cluster.join.config_files import CONFIG, unwritable
from lucos.agent.cluster.join.roster import REMOVED
from lucos.agent.context import AgentContext
from lucos.agent.web.records import ACCESS
from lucos.api.backups import OF_LUC, BackupRow, TargetAccess
from lucos.environments.addresses.ve_networks import LAST_NUMBER
from lucos.environments.backups.records import SCHEDULES, TARGETS
from lucos.environments.backups.retention import choose
from lucos.environments.luc_rules.record import KEY as RULES
from lucos.environments.records.ves import PREFIX as VES
from lucos.errors import EnvironmentMissing, OperationFailed, Refused
from lucos.images.backup_rows import rows_of, target_of
from lucos.images.backups import Repository

DOCUMENT = "luc"
FILES = ("ca.key", "ca.pem", "keyring")
"""In the order in which they are read, as the authority may be renewed meanwhile."""
RECORDS = (RULES, REMOVED, LAST_NUMBER, ACCESS, RECEIVERS, SCHEDULES, TARGETS)
"""In the order in which they come back. Once a target is there, backups begin."""


class Saved(msgspec.Struct, frozen=True):
    """`ves` are names. A VE comes back from a backup of its own."""

    files: dict[str, bytes]
    records: dict[str, bytes]
    ves: list[str]


def has_authority(agent: AgentContext) -> bool:
    return Path(agent.config.security.ca).with_name("ca.key").exists()


async def collect(agent: AgentContext) -> bytes:
    security = agent.config.security
    paths = (Path(security.ca).with_name("ca.key"), Path(security.ca), Path(security.keyring))
    try:
        files = {name: path.read_bytes() for name, path in zip(FILES, paths, strict=True)}
    except OSError as error:
        raise EnvironmentMissing(f"cannot read {error.filename}: {error.strerror}") from None
    records = {record.key: record.value for each in RECORDS for record in await registry.read(agent, each)}
    ves = [record.key.removeprefix(VES) for record in await registry.read(agent, VES)]
    return msgspec.json.encode(Saved(files, records, ves))


def saved_in(repository: Repository, backup: str) -> Saved:
    try:
        return msgspec.json.decode(repository.document(repository.backup(backup), DOCUMENT), type=Saved)
    except msgspec.MsgspecError as error:
        hint = "use the release of LUC OS that made it, or a later one"
        raise OperationFailed(f"the backup {backup} cannot be read: {error}", hint=hint) from None


def _same_luc(ours: bytes, theirs: bytes) -> bool:
    """Also after a change of the authority."""
    try:
        return parse_authorities(ours).luc == parse_authorities(theirs).luc
    except ValueError:
        return False


def put_authority(directory: Path, access: TargetAccess, backup: str) -> BackupRow:
    """Write the files with which `luc init` begins the LUC of a backup. It may be repeated."""
    with Repository.open(target_of(access)) as repository:
        row = choose(rows_of(repository), OF_LUC, backup)
        files = saved_in(repository, row.id).files
    there = {name: (directory / name).read_bytes() for name in FILES if (directory / name).exists()}
    if (directory / CONFIG).exists() and _same_luc(there.get("ca.pem", b""), files["ca.pem"]):
        return row
    if (directory / CONFIG).exists():
        hint = "luc leave takes it out; to restore only VEs here, use luc backup target add"
        raise Refused("this host is a member of a LUC already", hint=hint)
    for name in (name for name in there if there[name] != files[name]):
        raise Refused(f"{directory / name} belongs to another LUC", hint="move it away")
    try:
        directory.mkdir(mode=0o711, parents=True, exist_ok=True)
        for name in FILES:
            write_durably(directory / name, files[name])
    except OSError as error:
        raise unwritable(error) from None
    return row

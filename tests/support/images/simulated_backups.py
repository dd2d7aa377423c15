"""Lets simulated hosts use a real backup target."""

import asyncio

from lucos.common.errors import LucError
from lucos.storage import protocol
from lucos.storage.repository import Repository
from lucos.storage.repository.verify import Scrub

SPACE_BYTES = 50_000


def at_once(work):
    """Virtual time would run away from a thread."""
    done = asyncio.get_running_loop().create_future()
    try:
        done.set_result(work())
    except LucError as error:
        done.set_exception(error)
    return done


async def disk_service(following, _agent, request, _silence_s=None):
    if isinstance(request, protocol.UseTargets | protocol.Restores | protocol.CancelBackupJob):
        return following
    if isinstance(request, protocol.RestoreRoom):
        return SPACE_BYTES
    if isinstance(request, protocol.BackupJobs):
        return {}
    with Repository.open(request.target) as repository:
        match request:
            case protocol.BackUp():
                return repository.write(
                    request.name, None, request.documents, request.labels, backup_id=request.id
                )
            case protocol.ScrubTarget():
                return repository.verify(scrub=Scrub(request.parts, request.cursor))
            case protocol.PruneBackups():
                repository.remove(request.remove)
                return repository.prune(request.abandon, spare=request.spare)
        return repository.verify(request.backups)


async def nobody(*_):
    return {}

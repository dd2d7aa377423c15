"""Lists and downloads single files of a backup."""

from __future__ import annotations

from lucos.access.owners.rules import rule
from lucos.api import requests
from lucos.backups.control.file_session import FileSession, run_file_session
from lucos.backups.control.targets import find_repository, probe
from lucos.backups.operations import owners
from lucos.backups.operations.relay import rows_at
from lucos.common.errors import InputError, LucError, OperationFailed
from lucos.common.plain import listed
from lucos.common.streams import SocketStream
from lucos.control.context import Context, Permission
from lucos.control.image_worker import worker_slot
from lucos.control.table import operation
from lucos.environments.backups.retention import choose


# Not for owners: the VM of libguestfs is less confined than a guest, and an owner controls the disk's bytes.
@operation(requests.BrowseBackup, needs=Permission.GOVERN, recorded=False)
async def browse_backup(context: Context, request: requests.BrowseBackup) -> None:
    await _serve(context, request, request.volume)


@operation(
    requests.ReadBackup,
    needs=Permission.OPERATE,
    recorded=False,
    owners=rule("backup disk target", owners.read, owners.holders),
)
async def read_backup(context: Context, request: requests.ReadBackup) -> tuple[int, int]:
    return await _serve(context, request, None)


async def _serve(
    context: Context, request: requests.BrowseBackup | requests.ReadBackup, volume: str | None
) -> tuple[int, int]:
    target = (await find_repository(context.agent, request.target)).record
    try:
        await probe(target.access)
    except LucError as error:
        hint = f"use a host that reaches the target {target.name}"
        raise OperationFailed(f"{context.agent.node}: {error.message}", hint=hint) from None
    row = choose(await rows_at(context, target), "", request.backup)
    if request.disk not in row.disks:
        raise InputError(f"that backup has no disk {request.disk}", hint=f"it has {listed(row.disks, 20)}")
    assert isinstance(context.stream, SocketStream)
    session = FileSession(target.access, row.id, row.stored_as(request.disk), volume)
    async with worker_slot(context, carries_bytes=True):
        return await run_file_session(context.agent.config, session, context.stream.lend())

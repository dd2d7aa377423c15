"""The operation `capacity`: free space on the hosts' drives and in the image store."""

from __future__ import annotations

from lucos.api import requests
from lucos.api.metrics import DriveRow, StorageCapacity
from lucos.backups.control.service import ask_service
from lucos.common.errors import LucError
from lucos.control.calls import call_each
from lucos.control.context import Context, Permission
from lucos.control.power_states import sleeping_hosts
from lucos.control.queries.description import AGENT, AskDrives
from lucos.control.queries.trackers import all_hosts
from lucos.control.table import operation
from lucos.storage import protocol

ANSWER_S = 5.0


@operation(requests.Capacity, needs=Permission.LOOK)
async def capacity(context: Context, _: requests.Capacity) -> StorageCapacity:
    agent = context.agent
    hosts, unknown = await all_hosts(agent)
    for each in unknown:
        await context.warn("", f"not listed: {each}")
    replies = await call_each(agent, hosts, AGENT, AskDrives, ANSWER_S)
    rows = [DriveRow(node, error="the host does not answer") for node in hosts if node not in replies]
    for node, reply in replies.items():
        drives = [DriveRow(node, it.folder, it.size_bytes, it.free_bytes, it.guests) for it in reply.drives]
        rows += drives or [DriveRow(node, error="the host has not measured its drives")]
    absent = {member.node for member in agent.members()} - {*hosts}
    absent -= await sleeping_hosts(agent) if absent else set()
    rows += [DriveRow(node, error="the host is unreachable") for node in absent]
    rows.sort(key=lambda row: row.node)
    try:
        return StorageCapacity(rows, await ask_service(agent, protocol.RestoreRoom(), ANSWER_S))
    except LucError as error:
        return StorageCapacity(rows, store_error=error.message)

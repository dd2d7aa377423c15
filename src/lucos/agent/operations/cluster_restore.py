"""Restores the cluster's settings from a backup."""

from __future__ import annotations

from functools import partial

from msgspec.structs import replace

from lucos.access.owners.reservations import with_reservations
from lucos.actors.ports import Record
from lucos.api import requests
from lucos.api.backups import OF_CLUSTER
from lucos.backups.control import cluster_backup
from lucos.backups.control.targets import in_repository
from lucos.backups.rows import rows_of
from lucos.control import backup_targets as registry
from lucos.control.context import Context, Permission
from lucos.control.queries.description import AGENT
from lucos.control.table import operation
from lucos.environments.backups.records import TARGETS
from lucos.model.vm.data_disk import OF_DISK
from lucos.monitoring.alerts.messages import ALERTER, ReadReceivers
from lucos.registry.client import put
from lucos.registry.lease import Lease


@operation(requests.RestoreLuc, needs=Permission.GOVERN, local=True)
async def restore_luc(context: Context, request: requests.RestoreLuc) -> list[str]:
    access = request.access
    saved = await in_repository(access, partial(cluster_backup.saved_in, backup=request.backup))
    targets = [
        TARGETS.value(Record(*each, 0))
        for each in saved.records.items()
        if each[0].startswith(TARGETS.prefix)
    ]
    # The target may be mounted elsewhere by now, or have other credentials. Several may have one key.
    opened = [each for each in targets if each.access.key == access.key]
    opened = [each for each in opened if each.access.address == access.address.rstrip("/")] or opened
    moved = {each.key: replace(each, access=access) for each in opened if len(opened) == 1}
    rows = await in_repository(access, rows_of)
    names = {*saved.ves, *(row.name for row in rows)} - {"", OF_CLUSTER}
    names |= {disk for row in rows for disk in row.disks if disk.endswith(OF_DISK)}
    for key, value in with_reservations(saved.records, names).items():
        await put(context.agent, key, moved.get(key, value))
    for key in moved:  # else luc doctor would say that no host reaches it
        await Lease(key, context.agent.node, registry.LEASE_S).acquire(context.agent)
    context.agent.runtime.deliver(ALERTER, ReadReceivers(), AGENT)
    return saved.ves

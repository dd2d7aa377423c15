"""Brings a VE from its standby copy to the cell that replaces its origin. The holder never runs it.

1. The holder records the signed order that fences the old cell. That also permits the new cell to fetch.
2. The new cell fetches the copy, and starts the VE.
3. The holder ends the copy. Until then, repeating the steps continues.
"""

from __future__ import annotations

import msgspec
from msgspec.structs import replace

from lucos.api import requests
from lucos.common.clock import unix_s
from lucos.common.errors import Refused
from lucos.common.plain import amount
from lucos.common.streams import ByteStream
from lucos.control.components import AgentComponents
from lucos.control.context import Context, Permission
from lucos.control.federation.service import REQUEST_S
from lucos.environments.records.standbys import STANDBYS, Arrived, Standby, pack_ve
from lucos.environments.records.ves import VES
from lucos.model import VeState
from lucos.sites.copies import holder, recovery, transfer
from lucos.sites.copies.images import only_pull
from lucos.sites.copies.records import PROTECTED, RECOVERIES, Protected, next_id
from lucos.sites.copies.steps import step_operation
from lucos.storage.copies.protocol import Slot, Source, slot_name
from lucos.storage.library import PULL

DESCRIBE, FETCH = "standby.describe", "standby.fetch"


class Fetch(msgspec.Struct, frozen=True):
    key: str
    before_s: float | None


@step_operation(requests.ReturnCopy, needs=Permission.GOVERN)
async def return_copy(context: Context, request: requests.ReturnCopy) -> None:
    agent, copy = context.agent, request.copy
    returned = recovery.recovery_of(copy, request.order, "")
    known = await RECOVERIES.get(agent, copy.key)
    if known and known.name and not request.done and await VES.record(agent, known.name):
        raise Refused(f"{copy.holder} has recovered it meanwhile", hint="repeat the command")
    if request.done and (standby := await STANDBYS.get(agent, copy.key)):
        await holder.end(agent, standby)
    await RECOVERIES.update(agent, copy.key, lambda now: replace(now or returned, name="", finished=True))


async def describe(agent: AgentComponents, peer: str, request: Fetch) -> Standby:
    standby, order = await STANDBYS.get(agent, request.key), await RECOVERIES.get(agent, request.key)
    if not (standby and standby.site == peer and order and not order.name):
        raise Refused(f"no admin has returned this copy to {peer}", hint=f"luc site replace {peer}")
    return standby


async def send(agent: AgentComponents, peer: str, request: Fetch, stream: ByteStream) -> None:
    arrived = recovery.copy_of(await describe(agent, peer, request), request.before_s)
    await transfer.send(agent, stream, [*map(Source, arrived.references.values())])


@step_operation(requests.TakeOverCopy, needs=Permission.GOVERN)
async def take_over_copy(context: Context, request: requests.TakeOverCopy) -> float:
    agent, copy = context.agent, request.copy
    options, fetch = replace(request.options, standby=copy.holder), Fetch(copy.key, request.options.before_s)
    standby = await agent.sites.call(copy.holder, DESCRIBE, fetch, Standby, REQUEST_S)
    arrived = recovery.copy_of(standby, options.before_s)
    arrived = replace(arrived, packed_ve=pack_ve(holder.checked(arrived.ve)))
    record = Protected(arrived.ve.name, copy.holder, next_id(copy.standby_id), unix_s())
    async with only_pull(context, f"{record.ve}+standby"):
        if not await _has_created(agent, record):
            await recovery.prepare(context, options, standby, arrived)
            arrived = await _fetch(context, copy.holder, fetch, arrived)
            prepared = await recovery.prepare(context, options, standby, arrived)
            await recovery.publish_images(agent, prepared, copy.holder)
            await PROTECTED.update(agent, record.name, lambda _: record)
            await recovery.create(context, prepared)
        await recovery.restore_owner(context, arrived.ve)
        await transfer.discard(agent, _slots(copy.holder, fetch, arrived))
    return arrived.time_s


async def _has_created(agent: AgentComponents, record: Protected) -> bool:
    known, ve = await PROTECTED.get(agent, record.name), await VES.get(agent, record.ve)
    return bool(known and known.id == record.id and ve and ve.state is not VeState.TERMINATED)


def _slots(site: str, fetch: Fetch, arrived: Arrived) -> list[str]:
    return [slot_name(PULL, site, fetch.key, disk) for disk in arrived.disks]


async def _fetch(context: Context, site: str, fetch: Fetch, arrived: Arrived) -> Arrived:
    agent, name = context.agent, arrived.ve.name

    async def report(done_bytes: int, total_bytes: int) -> None:
        await context.progress(
            name, f"copying a disk from {site}: {amount(done_bytes)} of {amount(total_bytes)}"
        )

    async with transfer.connected(agent.sites, site, FETCH, fetch) as stream:
        copies = await transfer.receive(agent, stream, [*map(Slot, _slots(site, fetch, arrived))], report)
    return replace(arrived, disks=holder.versions_of(arrived.disks, copies))

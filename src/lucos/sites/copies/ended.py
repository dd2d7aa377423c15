"""Remembers a cell's former standby copies. An admin can still recover one, and the VE must then stop."""

from __future__ import annotations

from msgspec.structs import replace

from lucos.environments.records.ves import VES
from lucos.registry.client import Caller
from lucos.sites.copies.records import ENDED_COPIES, PROTECTED, Protected
from lucos.sites.copies.renames import protected_ves


async def remember(agent: Caller, record: Protected) -> None:
    """Call before the record is deleted or replaced. A holder keeps one copy for each name that it knows."""
    await ENDED_COPIES.update(agent, record.id, lambda _: replace(record, ended=True))
    for older in () if record.former_names else await ENDED_COPIES.values(agent):
        if older.name == record.name and older.id != record.id:
            await ENDED_COPIES.delete(agent, older.id)


async def remember_replaced(agent: Caller, new: Protected) -> None:
    if (old := await PROTECTED.get(agent, new.name)) and old.id != new.id:
        await remember(agent, old)


async def recoverable(agent: Caller) -> dict[str, Protected]:
    """The current and the ended copies by id, each under the name that its VMs have now."""
    found = {it.id: it for it in await protected_ves(agent)}  # read first, as a record may end meanwhile
    ended = [it for it in await ENDED_COPIES.values(agent) if it.id not in found]
    ves = await VES.values(agent) if ended else ()
    for it in ended:
        name = next((ve.name for ve in ves if it.has_vms_of(ve)), it.ve)
        found[it.id] = replace(it, ve=name, former_names=it.former_names or (it.ve,))
    return found

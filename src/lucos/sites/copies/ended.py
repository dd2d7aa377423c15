"""Remembers a cell's former standby copies. An admin can still recover one, and the VE must then stop."""

from __future__ import annotations

from contextlib import suppress

from msgspec.structs import replace

from lucos.common.errors import LucError
from lucos.control.components import AgentComponents
from lucos.environments.records.ves import VES
from lucos.registry.client import Caller
from lucos.sites.copies import messages
from lucos.sites.copies.records import ENDED_COPIES, PROTECTED, Protected
from lucos.sites.copies.renames import protected_ves


async def remember(agent: Caller, record: Protected) -> None:
    """Call before the record is deleted or replaced."""
    await ENDED_COPIES.update(agent, record.id, lambda _: replace(record, ended=True))


async def remember_replaced(agent: Caller, new: Protected) -> None:
    if (old := await PROTECTED.get(agent, new.name)) and old.id != new.id:
        await remember(agent, old)


async def recoverable(agent: Caller) -> dict[str, Protected]:
    """The current and the ended copies by id, each under the name that its VMs have now."""
    found = {it.id: it for it in await protected_ves(agent)}  # read first, as a record may end meanwhile
    ended = [it for it in await ENDED_COPIES.values(agent) if it.id not in found]
    ves = await VES.values(agent) if ended else ()
    for it in ended:
        found[it.id] = replace(it, ve=next((ve.name for ve in ves if it.has_vms_of(ve)), it.ve))
    return found


async def forget_deleted(agent: AgentComponents) -> None:
    """Only the holder knows when a copy is gone: none expires while this site is unreachable."""
    ended = await ENDED_COPIES.values(agent)
    for site in sorted({it.site for it in ended}):
        with suppress(LucError):  # such as from release 0.4.0
            is_member = site in agent.sites.cells
            held = await agent.sites.call(site, messages.HELD, None, frozenset[str]) if is_member else ()
            for gone in (it for it in ended if it.site == site and it.id not in held):
                await ENDED_COPIES.delete(agent, gone.id)

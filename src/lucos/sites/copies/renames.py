"""Lets the record of a standby copy follow its VE's rename, also across a crash or during a cut."""

from __future__ import annotations

from msgspec.structs import replace

from lucos.common.errors import Refused
from lucos.environments.records.ves import VES
from lucos.registry.client import Caller
from lucos.registry.releases import all_upgraded
from lucos.sites.copies.records import PROTECTED, RECOVERIES, Protected

FORMER_NAMES_MAX = 16


async def expect_rename(agent: Caller, old: str, new: str, *, dry_run: bool) -> None:
    """Call before the rename starts."""
    records = await protected_ves(agent)
    own = [it for it in records if it.ve == old]
    used = {it.ve for it in records if it.ve != old or len(it.former_names) >= FORMER_NAMES_MAX}
    used |= {it.name for it in await RECOVERIES.values(agent) if not it.finished}
    for name in sorted({old, new} & used):
        why = f"a standby copy of {name} is still being renamed, released or recovered"
        raise Refused(why, hint="try again when that has finished; luc doctor shows what it waits for")
    if own and not await all_upgraded(agent):
        why = f"{old} has a standby copy, whose rename needs this release on all hosts"
        raise Refused(why, hint="luc cluster upgrade")
    for record in own if old != new and not dry_run else ():
        await PROTECTED.update(agent, record.name, lambda now: now and replace(now, next_name=new))


async def protected_ves(agent: Caller) -> list[Protected]:
    """The records, each under the current name of its VE."""
    records = [await _follow(agent, it) for it in await PROTECTED.values(agent)]
    return [*{it.name: it for it in records}.values()]


async def _follow(agent: Caller, record: Protected) -> Protected:
    if not record.next_name:
        return record
    old, renamed = await VES.get(agent, record.ve), await VES.get(agent, record.next_name)
    if (old and old.vms) or not (renamed and renamed.reliability.standby):
        return record
    former_names = tuple(it for it in (*record.former_names, record.ve) if it != record.next_name)
    new = replace(record, ve=record.next_name, next_name="", former_names=former_names)
    current = await PROTECTED.update(agent, new.name, lambda now: now or new)
    await PROTECTED.delete(agent, record.name)
    return current or new

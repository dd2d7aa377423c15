"""Finds the standby copies of a lost site, in all sites."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Mapping

import msgspec
from msgspec.structs import replace

from lucos.access.site_login import deciding_signer_of
from lucos.api import requests
from lucos.api.requests.backups import HeldCopy, Holdings, SignedOrder
from lucos.common.clock import unix_s
from lucos.common.errors import LucError
from lucos.common.plain import listed
from lucos.control.context import Context, Permission
from lucos.environments.records.standbys import STANDBYS, Standby
from lucos.environments.records.ves import VES
from lucos.model import VirtualEnvironment
from lucos.sites.copies import holder, messages
from lucos.sites.copies.records import RECOVERIES, Recovery
from lucos.sites.copies.renames import protected_ves
from lucos.sites.copies.steps import BRIEF_S, step, step_operation
from lucos.sites.shared.horizon import check_admin

CLOCK_SKEW_S = 3600.0


@step_operation(requests.ListCopies, needs=Permission.GOVERN, reads=True)
async def list_copies(context: Context, request: requests.ListCopies) -> Holdings:
    agent, site = context.agent, request.site
    await agent.sites.refresh()
    copies = {it.name: _described(it) for it in await STANDBYS.values(agent) if it.site == site}
    ves = {ve.name: ve for ve in await VES.values(agent)}
    for record in await RECOVERIES.records(agent):
        key, recovery = RECOVERIES.name(record.key), RECOVERIES.value(record)
        number, _, ve = key.partition("/")
        if int(number) in agent.sites.directory.numbers_of(site) and await holder.has_finished(
            agent, recovery
        ):
            copy = copies.get(key) or HeldCopy(int(number), ve, recovery.id, ended_s=recovery.time_s)
            copies[key] = replace(copy, recovered=True, runs_as=_current_name(recovery, ves))
    records = await protected_ves(agent)
    since_s = {it.ve: it.first_copied_s for it in records if it.first_copied_s and not it.superseded}
    running = {
        vm: (unix_s() if ve.span else since_s.get(ve.name, unix_s())) if ve.reliability.standby else 0.0
        for ve in ves.values()
        for vm in _identities(replace(ve, vms=ve.on))
    }
    sent = (it.ve for it in records if it.site == site and it.ve in ves and not it.superseded)
    return Holdings((*copies.values(),), running, (*sent,))


def _current_name(recovery: Recovery, ves: Mapping[str, VirtualEnvironment]) -> str:
    """Of the recovered VE; empty if this site no longer has it."""
    if not (recovery.name and recovery.uuids):
        return recovery.name if recovery.name in ves else ""
    names = [name for name, ve in ves.items() if any(vm.uuid in recovery.uuids for vm in ve.vms)]
    return recovery.name if recovery.name in names else min(names, default="")


def _described(standby: Standby) -> HeldCopy:
    arrived = standby.arrived
    ve = arrived.ve if arrived else standby.ve
    return HeldCopy(
        standby.cell_number,
        standby.ve.name,
        standby.id,
        data_s=arrived.time_s if arrived else 0.0,
        ended_s=standby.ended_s,
        after=ve.after or (),
        vms=_identities(ve),
        admin_keys=standby.admin_keys,
    )


def _identities(ve: VirtualEnvironment) -> tuple[str, ...]:
    return tuple(f"{vm.id} {vm.uuid}" for vm in ve.vms if vm.uuid)


async def holdings_of(context: Context, lost: str) -> dict[str, Holdings]:
    """By site. Warns of the sites that do not answer."""
    agent, found, failures = context.agent, {}, {}
    await check_admin(agent, deciding_signer_of(context).sign(messages.PURPOSE, b""), messages.PURPOSE, b"")

    async def ask(site: str) -> None:
        try:
            answer = await step(context, site, requests.ListCopies(lost), BRIEF_S)
            found[site] = replace(answer, copies=tuple(replace(it, holder=site) for it in answer.copies))
        except LucError as error:
            failures[site] = error.message

    await asyncio.gather(*map(ask, sorted(agent.sites.cells.keys() - {lost})))
    if failures:
        why = f"the copies in {listed(sorted(failures), 10)} are left out: {failures[min(failures)]}"
        await context.warn(lost, why)
    return dict(sorted(found.items()))


def best_copies(copies: Iterable[HeldCopy]) -> list[HeldCopy]:
    """One for each VE, in boot order. A recovery outranks other copies, or the VE would run twice."""
    ranked = sorted(copies, key=lambda it: (bool(it.runs_as), it.data_s))
    waiting, ordered = dict(sorted({it.ve: it for it in ranked}.items())), list[HeldCopy]()
    while waiting:
        ready = [it for it in waiting.values() if waiting.keys().isdisjoint(it.after)] or [*waiting.values()]
        ordered += [waiting.pop(it.ve) for it in ready]
    return ordered


def running_elsewhere(holdings: Mapping[str, Holdings], copy: HeldCopy) -> list[str]:
    """As `SITE/VM`. A VM that has run beside the copied one is another VM, restored from the same backup.

    The VE of an ended copy may have migrated since, so a VM without a standby copy counts too.
    """
    return [
        f"{site}/{vm.partition(' ')[0]}"
        for site, each in holdings.items()
        for vm in copy.vms
        if (since_s := each.running.get(vm)) is not None
        and (since_s > copy.data_s - CLOCK_SKEW_S if since_s else copy.ended_s)
    ]


def is_due(holdings: Mapping[str, Holdings], copy: HeldCopy, before_s: float | None) -> bool:
    """Not if the copy has ended, or if a site runs one of its VMs, as after a move just before the loss."""
    if copy.runs_as or running_elsewhere(holdings, copy):
        return False
    return not copy.ended_s or (before_s is not None and copy.ended_s > before_s and not copy.recovered)


def order_for(context: Context, lost: str, copy: HeldCopy) -> SignedOrder:
    """With this signature, the holder stops the VE in the lost site if that returns."""
    time_s = unix_s()
    signed = messages.signed_bytes(lost, copy.holder, copy.ve, copy.standby_id, time_s)
    return SignedOrder(
        time_s, msgspec.json.encode(deciding_signer_of(context).sign(messages.PURPOSE, signed))
    )

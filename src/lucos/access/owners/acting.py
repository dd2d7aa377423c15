"""Finds the one owner for whom a group member's request acts: the member, or one of the groups.

A change never mixes owners. So a member cannot keep a group's disk or image in use after leaving the group.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any

from lucos.access.owners.growth import all_jobs
from lucos.access.owners.ledger import accounts_named
from lucos.access.owners.rules import Rule, own_job, own_job_file
from lucos.access.owners.scope import Scope
from lucos.access.owners.stock import Live, read_live, read_stock
from lucos.api import requests
from lucos.common.errors import InputError
from lucos.common.plain import listed
from lucos.common.texts import parse_toml
from lucos.control.context import Context
from lucos.control.federation.summary import last_known
from lucos.environments.accounts import Account, stem_of
from lucos.environments.name_lookup import ve_of
from lucos.model.tags import checked_tags, has_tags
from lucos.model.ve.vjob import meant_by
from lucos.model.vm.data_disk import OF_DISK

_OF_VES = (Scope.ve, Scope.ve_of_vm, Scope.vm, Scope.vms, Scope.target, Scope.spelling)


async def acting_owner(context: Context, request: requests.Request[Any], rule: Rule) -> str:
    """The owner of the objects that the request names. New objects are the member's, if there is a quota."""
    me, accounts = context.caller.name, await accounts_named(context.whole_agent, context.caller.owners)
    if len(accounts) < 2:
        return accounts[0].owner if accounts else me
    holders = await (
        rule.holders(context, request, accounts)
        if rule.holders
        else _holders(context, request, rule, accounts)
    )
    if holders is None:
        holders = [each for each in accounts if each.owner == me] or accounts
    owners = [each.owner for each in holders or accounts[:1]]  # any owner's rule reports an unknown name
    if len(owners) > 1:
        why = f"this request fits the owners {listed(owners, 8)}, and can act for only one"
        raise InputError(why, hint=f"choose one with --owner {owners[-1]}, or name a VM as VE.VM")
    return owners[0]


async def _holders(
    context: Context, request: requests.Request[Any], rule: Rule, accounts: Sequence[Account]
) -> list[Account] | None:
    """The accounts that have the first object in the request. None if it names no owner's object."""
    agent = context.whole_agent
    live = await read_live(agent)

    def holding(*names: str) -> list[Account]:
        wanted = {name.lower() for name in names}
        return [each for each in accounts if wanted & {name.lower() for name in live.names_of(each)}]

    for field in request.__struct_fields__:
        value, check = getattr(request, field), rule.arguments.get(field)
        name = value[0] if value and isinstance(value, tuple) else value
        if not (name and isinstance(name, str)):
            continue
        if field == "target" and "ve" in request.__struct_fields__:  # a backup target
            continue
        if field == "ve":
            return holding(ve_of(name))
        if field in ("vm", "target") or check in _OF_VES:
            return _of_vm(live, name.lower(), holding)
        if check is Scope.disk:
            return holding(name + OF_DISK)
        if check is Scope.volume:
            return holding(
                *(stem_of(of.name) for of, it in (await read_stock(agent)).volumes if it.id == name)
            )
        if check in (Scope.image, Scope.own_image):
            stock, image = await read_stock(agent), name.partition("@")[0].lower()
            if image in map(str.lower, stock.shared):
                return None
            found = [each for each in accounts if image in map(str.lower, stock.images_of(each))]
            return found or holding(stem_of(image))
        if check in (own_job, own_job_file):
            jobs = await all_jobs(agent)
            meant = meant_by(name, jobs) or [
                row for row in jobs if row.key and name.startswith(f"{row.key}.")
            ]
            return [each for each in accounts if any(each.has_made(row.user, row.time_s) for row in meant)]
        if field == "tags" and {"target", "ve"} & {*request.__struct_fields__}:
            tags = checked_tags(value)
            here = holding(*(ve.name for ve in live.ves.values() if has_tags(ve.tags or (), tags)))
            elsewhere = await _owners_in_other_sites(context, tags)
            return [each for each in accounts if each in here or each.owner in elsewhere]
    if isinstance(request, requests.Plan | requests.Apply) and request.file:
        with suppress(InputError, ValueError, KeyError, TypeError):  # the handler explains a bad file
            return holding(live.ves[parse_toml(request.file.text)["ve"]["name"]].name) or None
    return None


async def _owners_in_other_sites(context: Context, tags: Sequence[str]) -> set[str]:
    states = {} if context.one_site else await last_known(context.whole_agent)
    ves = (ve for state in states.values() if state.summary for ve in state.summary.ves)
    return {ve.owner for ve in ves if has_tags(ve.tags, tags)}


def _of_vm(live: Live, name: str, holding: Callable[..., list[Account]]) -> list[Account]:
    """A VE's name goes before a VM's short name."""
    vms = [vm for ve in live.ves.values() for vm in ve.vms] + [vm for j in live.jobs.values() for vm in j.vms]
    return (
        holding(*(each for each in live.owners if each.lower() == ve_of(name)))
        or holding(*(vm.ve for vm in vms if vm.id.partition(".")[2].lower() == name))
        or holding(ve_of(name))
    )

"""Operations on quotas, and `give`."""

from __future__ import annotations

import time
from collections.abc import Collection, Iterable, Mapping
from functools import partial
from typing import Any

from msgspec import UNSET
from msgspec.structs import asdict, replace

from lucos.access.forwarding.origin import is_other_site
from lucos.access.orders import managed
from lucos.access.owners.ledger import (
    accounts_named,
    accounts_of,
    change_names,
    names_in,
    take_names,
)
from lucos.access.owners.stock import Stock, amounts_of, read_live, read_stock
from lucos.access.quotas.amounts import GIB, Amount, check_quota, devices_in, pool_bytes, total
from lucos.access.records import read_records
from lucos.api import requests
from lucos.api.web import GROUP
from lucos.common.errors import InputError, Refused
from lucos.common.plain import listed
from lucos.control.backup_targets import find_target
from lucos.control.context import Context, Permission
from lucos.control.federation.service import Sites
from lucos.control.federation.summary import OUTAGES
from lucos.control.queries.trackers import survey_of
from lucos.control.table import OwnerAccess, operation
from lucos.environments.accounts import ACCOUNTS_MAX, Account, Division, Quota, ports_in, stem_of
from lucos.environments.messages import ChangeOwner
from lucos.environments.name_lookup import unknown
from lucos.environments.records.checkpoints import memories_of
from lucos.model.ve.owners import NO_LIMIT, QuotaRow, ShareRow
from lucos.model.vm.counted import device_resource
from lucos.model.vm.data_disk import OF_DISK
from lucos.model.vm.pools import DEFAULT_POOL
from lucos.model.vm.volume import may_be_volume
from lucos.sites.copies.approval import approve_standby
from lucos.sites.shared.changes import change_account, is_shared
from lucos.sites.shared.quotas import AskUsage, Divider, usage_of
from lucos.sites.spans.coordinator import repeat_in_other_parts


@operation(requests.Quotas, needs=Permission.LOOK, owners=OwnerAccess.FILTERED)
async def quotas(context: Context, _: requests.Quotas) -> list[QuotaRow]:
    agent, own = context.agent, (*context.own_names,)
    if context.caller.confined_to:
        accounts = {each.owner: each for each in await accounts_named(agent, own)}
    else:
        accounts = await accounts_of(agent)
    if not accounts:
        return []
    cells = {cell for each in accounts.values() for cell in _cells_of(agent.sites, each)}
    lost = {outage.cell for outage in await OUTAGES.values(agent)} if cells else set()
    used = await usage_of(agent, cells - lost, AskUsage(among=own))
    if silent := sorted(cells - used.keys()):
        await context.warn("sites", f"the usage in {listed(silent, 10)} is unknown, and is not counted")
    rows, stock = [], None
    for account in map(accounts.__getitem__, sorted(accounts)):
        rows.append(_row(account, _cells_of(agent.sites, account), used))
        if (pools := account.quota.pool_gib) or account.quota.devices:
            amounts = await amounts_of(agent, stock := stock or await read_stock(agent), account)
            rows[-1].used_pool_gib.update({it: round(pool_bytes(amounts, it) / GIB, 3) for it in pools})
            rows[-1].used_devices.update(devices_in(amounts))
    return rows


def _cells_of(sites: Sites, account: Account) -> list[str]:
    if not sites.federated or account.division is UNSET:
        return []
    return sorted({sites.name, *(account.division.shares if account.quota.is_limited else sites.cells)})


def _row(account: Account, cells: list[str], used: Mapping[str, Mapping[str, Amount]]) -> QuotaRow:
    def fields(amount: Amount) -> dict[str, Any]:
        disk_gib = round(amount.disk_bytes / GIB, 3)
        return {"used_cpus": amount.cpus, "used_memory_mib": amount.memory_mib, "used_disk_gib": disk_gib}

    own = {cell: of.get(account.owner, Amount()) for cell, of in used.items()}
    shares = tuple(
        ShareRow(cell, *account.quota_in(cell).limits, **fields(own[cell]) if cell in own else {})
        for cell in cells
    )
    return QuotaRow(account.owner, shares=shares or UNSET, **asdict(account.quota), **fields(total(own)))


@operation(requests.SetQuota, needs=Permission.GOVERN, always_audited=True)
async def set_quota(context: Context, request: requests.SetQuota) -> None:
    agent, owner = context.agent, request.owner.lower()
    accounts, weights = await accounts_of(agent), await _weights(agent.sites, request)
    if owner not in accounts and len(accounts) >= ACCOUNTS_MAX:
        raise Refused(f"a cluster has at most {ACCOUNTS_MAX} quotas", hint="luc quota rm removes one")
    for pool in request.pool_gib or ():
        if pool == DEFAULT_POOL:
            raise InputError(
                f"the pool {pool} has no limit of its own", hint="--disk-gib limits all pools together"
            )
        if pool not in (request.pools or ()):
            raise InputError(
                f"the pool {pool!r} has a limit, but is not granted", hint="name it in pools, too"
            )
    if request.pools:
        hosts = (await survey_of(agent)).snapshots.values()
        known = {DEFAULT_POOL, *(pool for host in hosts for pool in host.node.pools or ())}
        for pool in sorted({*request.pools} - known):
            await context.warn(
                owner, f"the pool {pool} is available on no host here; luc pool ls lists the pools"
            )
    if request.devices:
        await _check_classes(context, owner, [name for name, count in request.devices.items() if count])
    if not agent.sites.federated:  # else the target may be another site's
        for target in request.backup_targets or ():
            await find_target(agent, target)
    new = None if owner in accounts else await _new_account(context, owner, inherit=request.inherit)
    given = {field: getattr(request, field) for field in Quota.__struct_fields__}
    changes = {field: None if it == NO_LIMIT else it for field, it in given.items() if it is not None}

    def changed(account: Account | None, among: Mapping[str, Account] = accounts) -> Account:
        _check_ports(request.ports or (), [each for each in among.values() if each.owner != owner])
        if (account := account or new) is None:
            raise Refused(f"the quota of {owner} was removed meanwhile", hint="repeat the command")
        if weights is not None:
            account = replace(account, division=replace(account.division or Division(), weights=weights))
        devices = account.quota.devices | (request.devices or {})
        changes["devices"] = {name: count for name, count in devices.items() if count}
        return replace(account, quota=replace(account.quota, **changes))

    if not await is_shared(agent):
        await change_account(context, f"quota set {owner}", owner, changed)
        return
    divider = Divider(context, owner)
    await divider.change(lambda shared: changed(shared.get(owner), shared))
    await change_names(agent, owner, add=new.names if new else ())
    await divider.settle()
    if new and weights is None and changed(new).quota.is_limited:
        text = "each autonomous site has an equal share of this quota"
        for account in (await accounts_of(agent, owner)).values():
            if empty := [site for site in sorted(agent.sites.cells) if 0 in account.quota_in(site).limits]:
                text += f", which rounds to 0 in {listed(empty, 5)}"
        await context.warn(owner, f"{text}; --share changes that")


async def _check_classes(context: Context, owner: str, classes: Iterable[str]) -> None:
    hosts = (await survey_of(context.agent)).snapshots.values()
    for name in classes:
        if not any(device_resource(name) in (host.node.counted or ()) for host in hosts):
            await context.warn(owner, f"no host here has the device class {name}; luc device ls lists them")


async def _weights(sites: Sites, request: requests.SetQuota) -> dict[str, int] | None:
    if request.shares is None:
        return None
    for site in request.shares:
        await is_other_site(sites, site)  # refuses an unknown site
    return {site.lower(): weight for site, weight in request.shares.items()}


def _check_ports(ports: Iterable[str], others: Collection[Account]) -> None:
    for text in ports:
        wanted = ports_in(text)
        for owner, theirs in ((each.owner, it) for each in others for it in each.quota.ports):
            if wanted.start in ports_in(theirs) or ports_in(theirs).start in wanted:
                raise Refused(f"the ports {text} overlap {theirs} of {owner}", hint="luc quota ls lists all")


async def _new_account(context: Context, owner: str, *, inherit: bool) -> Account:
    access = (await read_records(context.agent)).access
    known = {*access.roles, *(GROUP + name for name in access.groups)}
    if owner not in known:
        raise unknown("group" if owner.startswith(GROUP) else "user", owner, known)
    names = sorted(name for name, of in (await read_live(context.agent)).owners.items() if of == owner)
    if names and not inherit:
        raise Refused(
            f"somebody called {owner} has made {listed(names, 3)}: this user, or a namesake",
            hint="if it is the same person, add --inherit; else first luc give NAME root",
        )
    return Account(owner, 0.0 if inherit else time.time(), names=dict.fromkeys(names, time.time()))


@operation(requests.RemoveQuota, needs=Permission.GOVERN, always_audited=True)
async def remove_quota(context: Context, request: requests.RemoveQuota) -> None:
    owner, accounts = request.owner.lower(), await accounts_of(context.agent)
    if owner not in accounts:
        raise unknown("owner with a quota", owner, accounts)
    await change_account(context, f"quota rm {owner}", owner, lambda _: None)


@operation(requests.Give, needs=Permission.GOVERN, always_audited=True)
async def give(context: Context, request: requests.Give) -> None:
    """Transfer ownership. After an interruption, no owner can access the object until this is repeated."""
    agent, owner = context.agent, request.owner.lower()
    account, stock = (await accounts_of(agent, owner)).get(owner), await read_stock(agent)
    if account is None and owner not in ("root", context.caller.name):
        raise Refused(f"{owner} has no quota", hint=f"luc quota set {owner} gives one")
    names = _given_names(stock, request)
    if account and not request.inherit and (left := _left_under(stock, names - stock.live.names_of(account))):
        raise Refused(
            f"deleted disks of {listed(left, 3)} are still kept, and may be of another owner",
            hint=f"--inherit gives them to {owner}, too; luc trash ls lists them",
        )
    if request.kind == "ve" and stock.live.ves[request.name].is_part:
        await repeat_in_other_parts(context, request.name, request)
    disks = tuple(sorted(name.removesuffix(OF_DISK) for name in names & stock.live.disks.keys()))
    order = partial(ChangeOwner, owner=owner, ve=request.name if request.kind == "ve" else "", disks=disks)
    await managed(context, order, {request.name})
    await take_names(agent, names, but_from=owner)
    await change_names(agent, owner, add=names)
    if request.kind == "ve" and stock.live.ves[request.name].owner != owner:
        await approve_standby(context, stock.live.ves[request.name])
    for account in (await accounts_of(agent, owner)).values():
        amounts = await amounts_of(agent, await read_stock(agent), account)
        try:
            check_quota(account, {}, amounts, agent.sites.name)
        except Refused:
            await context.warn(owner, f"{owner} now has more than its quota; luc quota ls shows it")


def _given_names(stock: Stock, request: requests.Give) -> set[str]:
    name, live = request.name, stock.live
    if request.kind == "disk":
        if (record := live.disks.get(name + OF_DISK)) is None:
            raise unknown("disk", name, (each.disk.name for each in live.disks.values()))
        if record.vm:
            raise Refused(f"{record.vm} has the disk {name}", hint=f"give its VE, or luc disk detach {name}")
        return {record.disk.kept}
    if name not in live.ves:
        raise unknown("VE", name, live.ves)
    if any(vm.adopted for vm in live.ves[name].vms) and request.owner != "root":
        raise Refused(
            f"{name} is adopted, so it has files and devices of its host", hint="luc import copies it"
        )
    return names_in(live.ves[name])


def _left_under(stock: Stock, names: set[str]) -> list[str]:
    current = {*stock.live.disks, *(vm.id for ve in stock.live.ves.values() for vm in ve.vms)}
    current.update(*map(memories_of, stock.checkpoints))
    left = {of.name for of, volume in stock.volumes if volume.why or of.name not in current}
    left |= {name for name in stock.images.keys() - current if may_be_volume(name)}
    return sorted(name for name in left if stem_of(name) in names)

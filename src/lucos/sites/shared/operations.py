"""Operations on the primary site, local revocations and the removal of a site."""

from __future__ import annotations

import asyncio

from msgspec.structs import replace

from lucos.access.records import ACCESS, NO_ROLE, Access, amend_access, digest, new_secret, new_stamp
from lucos.access.signatures import token_signer
from lucos.access.site_login import FIRST_TOKEN, deciding_signer_of
from lucos.api import requests
from lucos.api.requests.rules import SettingsStatus
from lucos.api.requests.web import VALID_MAX_S
from lucos.api.web import TOKEN_PREFIX, Role, TokenRow
from lucos.common.clock import unix_s
from lucos.common.errors import InputError, LucError, Refused, UnknownObject
from lucos.common.plain import listed
from lucos.control.context import Context, Permission
from lucos.control.federation.directory import Cell
from lucos.control.table import operation
from lucos.environments.name_lookup import unknown
from lucos.sites.liveness import check_silent
from lucos.sites.shared import entries, replica, replication
from lucos.sites.shared.changes import publish, warn_of_behind
from lucos.sites.shared.log import Entries, Log, check_size
from lucos.sites.shared.quotas import divide_or_warn, divide_outdated
from lucos.sites.shared.replica import Copy
from lucos.sites.shared.store import require_copy
from lucos.sites.shared.tags import SITE_TAGS
from lucos.sites.unfenced import RETURNED

CHANGES_SHOWN = 10


@operation(requests.SiteSettings, needs=Permission.GOVERN, reads=True)
async def site_settings(context: Context, _: requests.SiteSettings) -> SettingsStatus:
    copy = await require_copy(context.agent)
    head, names = copy.log.head, entries.credential_names(copy.log.entries)
    return SettingsStatus(
        context.agent.sites.name,
        head.primary,
        head.epoch,
        head.number,
        tuple(f"{each.change.number}: {each.change.text}" for each in copy.log.changes[-CHANGES_SHOWN:]),
        tuple(sorted(names[key] for key in copy.revoked)),
        copy.lost,
        tuple(copy.troubles.values()),
    )


@operation(requests.DismissLostChanges, needs=Permission.GOVERN, always_audited=True)
async def dismiss_lost_changes(context: Context, _: requests.DismissLostChanges) -> None:
    await replication.commit(context.agent, lambda copy: replace(copy, lost=()))
    for record in await RETURNED.records(context.agent):
        await RETURNED.delete(context.agent, RETURNED.name(record.key))


@operation(requests.PromoteSite, needs=Permission.GOVERN, always_audited=True)
async def promote_site(context: Context, request: requests.PromoteSite) -> None:
    agent = context.agent
    await require_copy(agent)
    signer = deciding_signer_of(context)
    if not request.force:
        await _check_no_second_primary(context)
    await _collect_changes(context)
    cell = agent.sites.name

    def change(copy: Copy) -> Copy:
        text = f"site promote {cell}, by {context.caller.name}"
        signed = copy.log.propose(copy.log.entries, text, signer, unix_s(), promote=cell)
        return replication.without_rejections(replica.order(copy, signed, cell, unix_s()))

    copy = await replication.commit(agent, change)
    await warn_of_behind(context, await replication.announce(agent, copy.log.changes[-1]))
    await divide_or_warn(context)


# Not recorded, as the result is a secret.
@operation(requests.ResetSiteAdmin, needs=Permission.GOVERN, local=True, recorded=False, always_audited=True)
async def reset_site_admin(context: Context, _: requests.ResetSiteAdmin) -> str:
    agent = context.agent
    await require_copy(agent)
    await _collect_changes(context)
    cell, secret, now_s = agent.sites.name, new_secret(agent), unix_s()
    token = TokenRow(FIRST_TOKEN, Role.GOVERN, "", context.caller.name, now_s, now_s + VALID_MAX_S)

    def change(copy: Copy) -> Copy:
        log, before = copy.log, entries.access_in(copy.log.entries)
        access = before.without_tokens(lambda each: each.name == token.name).with_token(secret, token)
        check_size(after := entries.with_access(log.entries, before, access))
        text = f"site promote {cell} with a new admin token, by {context.caller.name}"
        signed = log.propose(after, text, token_signer(secret), now_s, promote=cell)
        return replication.without_rejections(replica.adopt(copy, Log(log.base, (*log.changes, signed))))

    copy = await replication.commit(agent, change)
    if others := await replication.announce(agent, copy.log.changes[-1]):
        await context.warn(cell, f"now run as root in {listed(others, 200)}: luc site follow {cell}")
    return secret


async def _check_no_second_primary(context: Context) -> None:
    """A primary that answers this cell hands over. Any other one must be silent."""
    agent = context.agent
    await agent.sites.refresh()
    if (primary := (await require_copy(agent)).log.head.primary) in agent.sites.others:
        try:
            await replication.head_of(agent, primary)
        except LucError:
            risk = f"it would stay the primary: it does not hand its settings over to {agent.sites.name}"
            await check_silent(agent, primary, risk, "if they are stolen or broken: luc site promote --force")


async def _collect_changes(context: Context) -> None:
    """Pull from all reachable cells, so that a promotion loses as little as possible."""
    agent = context.agent

    async def collect(cell: str) -> bool:
        head = await replication.head_of(agent, cell)
        async with pulling:
            if head > (await require_copy(agent)).log.head:
                return head <= (await replication.pull(agent, cell, promoting=True)).log.head
        return True

    pulling = asyncio.Lock()
    await agent.sites.refresh()
    if missed := await replication.failing_cells(agent, collect):
        text = f"changes known only to {listed(missed, 10)} will be lost; luc site settings lists them there"
        await context.warn(agent.sites.name, text)
    context.begin_step()


@operation(requests.FollowSite, needs=Permission.GOVERN, local=True, always_audited=True)
async def follow_site(context: Context, request: requests.FollowSite) -> None:
    agent = context.agent
    offer = await replication.fetch_offer(agent, cell := (await _other_cell(context, request.name)).name)

    def change(copy: Copy) -> Copy:
        if offer.head == copy.log.head:
            return copy
        replication.check_primary_exists(copy, cell, offer)
        if (log := replica.offered_log(copy.log, offer)) is None or log.head < copy.log.head:
            why = f"this site has later shared settings than {cell}"
            raise Refused(why, hint=f"to discard them, first run luc site promote in {cell}")
        check_size(log.entries)
        entries.check_readable(log.entries)
        return replication.without_rejections(replica.adopt(copy, log))

    context.begin_step()
    await replication.commit(agent, change)
    await replication.apply(agent)


@operation(requests.RevokeInSite, needs=Permission.GOVERN, always_audited=True)
async def revoke_in_site(context: Context, request: requests.RevokeInSite) -> None:
    agent, name = context.agent, request.name.lower()

    def change(copy: Copy) -> Copy:
        names = entries.credential_names(copy.log.entries)
        keys = {key for key in names if name == names[key] or key == entries.TOKEN + digest(name)}
        if not keys and TOKEN_PREFIX in name:  # the name may be a secret, and errors are logged
            raise UnknownObject("there is no such token")
        if not keys:
            raise unknown("user or token", name, names.values())
        revoked = {*copy.revoked} - keys if request.undo else {*copy.revoked} | keys
        return replace(copy, revoked=tuple(sorted(revoked)))

    await require_copy(agent)
    user = (await ACCESS.get(agent) or Access()).users.get(name)
    context.begin_step()
    if user and user.identity:
        if not request.undo:
            ended = replace(user, role=NO_ROLE, stamp=new_stamp())
            await amend_access(agent, lambda access: access.with_user(name, ended))
        await context.warn(name, f"the OIDC provider decides the role of {name} again at the next login")
        return
    await replication.commit(agent, change)
    await replication.apply(agent)


@operation(requests.RemoveSite, needs=Permission.GOVERN, always_audited=True)
async def remove_site(context: Context, request: requests.RemoveSite) -> None:
    cell = await _other_cell(context, request.name)
    if cell.name.lower() != request.name.lower():
        why = f"{request.name} shares its registry with {cell.name}"
        raise InputError(why, hint=f"luc site rm {cell.name} removes {listed(cell.sites)} together")
    if cell.name == (await require_copy(context.agent)).log.head.primary:
        raise replica.primary_stays(cell.name)

    def edit(before: Entries) -> Entries:
        removal = entries.encoded(entries.REMOVED_CELL, {str(cell.number): (cell.number, cell.name)})
        return SITE_TAGS.edited(before, {cell.name: None}) | removal

    await publish(context, f"site rm {cell.name}", edit)
    await divide_or_warn(context)


@operation(requests.DivideQuotas, needs=Permission.GOVERN, always_audited=True)
async def divide_quotas(context: Context, _: requests.DivideQuotas) -> None:
    await divide_outdated(context)


async def _other_cell(context: Context, site: str) -> Cell:
    sites = context.agent.sites
    await require_copy(context.agent)
    await sites.refresh()
    if (cell := sites.cell_of(site)).name == sites.name:
        raise InputError(f"this host belongs to {cell.name}", hint="run the command in another site")
    return cell

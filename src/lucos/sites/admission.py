"""Joins a new cell to the primary cell. Each step can be repeated, and no private key is sent.

A dry run changes nothing, and returns the cell's number. The cell then proposes an entry with that number.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import Any

import msgspec
from msgspec.structs import replace

from lucos.access.forwarding.calls import call_site
from lucos.access.records import ACCESS
from lucos.access.site_login import deciding_signer_of
from lucos.api import requests
from lucos.cluster.authorities import parse_authorities, read_authorities
from lucos.cluster.join import client
from lucos.cluster.join.protocol import Application
from lucos.cluster.join.token import Token
from lucos.cluster.site_entry import describe, publish
from lucos.common.errors import Busy, Forbidden, InputError, LucError, Refused, Unauthenticated, UnknownObject
from lucos.common.plain import listed
from lucos.common.tasks import try_all
from lucos.control.agent import AgentContext
from lucos.control.components import AgentComponents
from lucos.control.context import Caller, Context, drop_event
from lucos.control.federation.directory import (
    NAME,
    Cell,
    Directory,
    Entry,
    check_name,
    endpoint,
    newest,
    site_exists,
)
from lucos.control.federation.link import decode
from lucos.control.federation.relay import own_address
from lucos.control.federation.routes import with_forward
from lucos.control.federation.service import Sites
from lucos.control.federation.summary import State, last_known
from lucos.control.maintenance import Work, check_may_start
from lucos.environments.accounts import ACCOUNTS
from lucos.environments.addresses.ve_networks import LAST_NUMBER
from lucos.environments.cluster_rules.record import CLUSTER_RULES
from lucos.environments.records.ves import VES
from lucos.model.ready import ready
from lucos.networks import allotments
from lucos.registry.table import Table
from lucos.sites.exchange import INTRODUCE, learn
from lucos.sites.shared.controller import HOOK as SETTINGS_HOOK
from lucos.sites.shared.horizon import check_admin
from lucos.sites.shared.store import read_copy, require_copy
from lucos.sites.shared.tags import change_tags

FIRST_NAME = "main"
"""The name of a first cell whose inviting host has no usable site name."""
INTRODUCE_S = 8.0
_TAGGING = "invitation with tags"


@ready
class Proposal(msgspec.Struct, frozen=True):
    """`dialled` is the inviting host's link address as the new cell sees it, and `named` its DNS form."""

    site: str
    entry: Entry | None = None
    dry_run: bool = False
    dialled: str = ""
    named: str = ""


@ready
class Welcome(msgspec.Struct, frozen=True):
    """`hooks` has the results of `Sites.on_admit`."""

    number: int
    directory: Directory | None = None
    entries: tuple[Entry, ...] = ()
    hooks: dict[str, bytes] = {}
    predecessors: tuple[int, ...] = ()
    """The numbers of the cells that had the name."""
    tags: tuple[str, ...] = ()
    """Those of the invitation."""


async def admit(agent: AgentContext, sites: Sites, proposal: Proposal) -> Welcome:
    """The inviting side. The caller has verified the invitation."""
    site, entry = proposal.site.lower(), proposal.entry
    check_name(site)
    await sites.refresh()
    if sites.name != sites.primary:
        raise Refused(
            f"only the primary site, {sites.primary}, admits autonomous sites",
            hint=f"luc cluster invite on a host of {sites.primary} prints the address and token to use",
        )
    await check_may_start(agent, Work.JOIN)
    copy = sites.directory if sites.federated else await _first_directory(agent)
    if site != copy.me and site in sites.entries and entry and _is_same_cell(sites.entries[site], entry):
        number = copy.numbers[site]
    elif site in {*copy.numbers, *map(str.lower, _site_names(agent, sites))}:
        raise site_exists(site)
    else:
        number = copy.free_number(site)
    own = read_authorities(agent.config.security.ca)
    if entry and parse_authorities(newest(None, entry).cell.ca.encode()).used in own.certificates:
        raise Refused(
            f"{site} has the CA of {copy.me}, and an autonomous site needs its own",
            hint="luc cluster leave on the new host, then join again",
        )
    if entry is None or proposal.dry_run:
        return Welcome(number, predecessors=tuple(it for it in copy.numbers_of(site) if it != number))
    if newest(None, entry).cell.name != site:
        raise Refused(f"the directory entry is not that of {site}")
    copy.with_cell(entry.cell)
    await _federate(agent, sites, copy)
    await _publish_forward(agent, sites, proposal)
    await sites.add(entry)
    await introduce(sites, entry)
    hooks = {key: await hook(entry.cell) for key, hook in sorted(sites.on_admit.items())}
    return Welcome(entry.cell.number, sites.directory, (*sites.entries.values(),), hooks)


async def expect(agent: AgentContext, sites: Sites, site: str) -> tuple[int, str]:
    """Prepare the primary for a cell that will copy its records. Returns its number, and text for users."""
    copy = sites.directory if sites.federated else await _first_directory(agent)
    if site in copy.numbers:
        raise site_exists(site)
    cell = Cell(site, copy.free_number(site), (site,), "", ())
    await _federate(agent, sites, copy)
    results = {key: await hook(cell) for key, hook in sorted(sites.on_admit.items())}
    texts = [await sites.on_joined[key](result) for key, result in results.items() if result]
    return cell.number, "\n".join(filter(None, texts))


async def _federate(agent: AgentContext, sites: Sites, copy: Directory) -> None:
    if not sites.federated:
        await sites.listen()
        await sites.install(copy, [await describe(agent, copy.me, copy.numbers[copy.me])])


async def _publish_forward(agent: AgentContext, sites: Sites, proposal: Proposal) -> None:
    if proposal.dialled in ("", own_address(agent)):
        return
    try:
        endpoint(address := proposal.named or proposal.dialled, named=True)
    except ValueError as error:
        raise InputError(str(error)) from None
    if not await publish(agent, sites.cells[sites.name], partial(with_forward, address=address)):
        raise Busy(f"another host is updating the addresses of {sites.name}", hint="repeat the command")
    await sites.refresh()


async def introduce(sites: Sites, entry: Entry) -> None:
    """A cell that misses this gets the entry at its next exchange with the primary."""
    others = (cell for cell in sites.others if cell != entry.cell.name)
    await try_all(others, lambda cell: sites.call(cell, INTRODUCE, entry, type(None), INTRODUCE_S))


async def _first_directory(agent: AgentContext) -> Directory:
    """A cluster that was restored from the backup of a later cell keeps that cell's allotments."""
    site = agent.config.agent.site.lower()
    name = site if re.match(NAME, site) else FIRST_NAME
    return Directory(name, name, {name: allotments.cell_of(await LAST_NUMBER.get(agent) or 0)})


def _site_names(agent: AgentContext, sites: Sites) -> set[str]:
    others = (site for name in sites.others for site in sites.cells[name].sites)
    return {*others, *(member.site for member in agent.members() if not member.witness)}


def _is_same_cell(known: Entry, entry: Entry) -> bool:
    return any(key.public == known.keys[-1].public for key in newest(None, entry).keys)


async def join(
    agent: AgentContext,
    sites: Sites,
    propose: Callable[[Proposal], Awaitable[Welcome]],
    *,
    hidden: bool = False,
) -> list[str]:
    """The joining side. Returns the text of `Sites.on_joined`."""
    await sites.refresh()
    site = sites.name or agent.config.agent.site.lower()
    check_name(site)
    if not (entry := sites.entries.get(site)):
        offer = await propose(Proposal(site, await describe(agent, site, 0), dry_run=True))
        await _check_unused(agent, offer.predecessors)
        number = offer.number
        entry = await describe(agent, site, number, change=partial(replace, hidden=hidden))
        await sites.listen()
    welcome = await propose(Proposal(site, entry))
    if welcome.directory is None or welcome.directory.numbers.get(site) != entry.cell.number:
        raise Refused(f"the primary site did not list {site}", hint="repeat the command")
    numbers = allotments.numbers_of(entry.cell.number)
    await LAST_NUMBER.update(agent, "", lambda last: last if (last or 0) in numbers else numbers.start)
    if not sites.federated:
        await sites.install(replace(welcome.directory, me=site), welcome.entries)
    for other in welcome.entries:
        with suppress(LucError):  # a removed cell stays removed
            await learn(sites, sites.primary, other)
    hooks = sorted(sites.on_joined.items())
    return [text for key, hook in hooks if key in welcome.hooks and (text := await hook(welcome.hooks[key]))]


async def _check_unused(agent: AgentContext, predecessors: tuple[int, ...]) -> None:
    """Shared settings would replace this cluster's own, and its networks have the first cell's addresses."""
    if (
        allotments.cell_of(await LAST_NUMBER.get(agent) or 0) in predecessors
    ):  # restored from that cell's backup
        return
    tables: dict[str, Table[Any]] = {
        "VEs": VES,
        "users or tokens": ACCESS,
        "quotas": ACCOUNTS,
        "cluster rules": CLUSTER_RULES,
    }
    for what, table in tables.items():
        if await table.records(agent):
            raise Refused(
                f"the cluster of {agent.node} has {what}, and only an unused one can become a site",
                hint="join from another host; or back up its VEs, luc cluster leave, and join again",
            )


def send(place: client.Place, token: Token, proposal: Proposal) -> Welcome:
    """Send a proposal to the inviting host. Blocks."""
    return decode(client.join_site(place, token, msgspec.json.encode(proposal)), Welcome)


async def check_may_tag(context: Context) -> None:
    try:
        await check_admin(context.agent, deciding_signer_of(context).sign(_TAGGING, b""), _TAGGING, b"")
    except (Forbidden, Unauthenticated) as error:
        hint = f"as root on {context.agent.node} in {context.agent.sites.name}: luc site login"
        raise Forbidden(
            f"the tags of a new site need an admin's login: {error.message}",
            hint=f"{hint}, then luc cluster invite again",
        ) from None


class Admissions:
    """The decisions of the join server that concern sites."""

    def __init__(self, agent: AgentComponents, sites: Sites) -> None:
        self._agent, self._sites = agent, sites
        self._admitting = asyncio.Lock()

    async def admit_site(self, proposal: bytes, tags: tuple[str, ...], inviter: Caller) -> bytes:
        await self._sites.refresh()
        asked = decode(proposal, Proposal)
        site = asked.site.lower()
        # Entries are public, so anybody with a token could repeat the proposal of an established site.
        if not tags or (await last_known(self._agent, [site])).get(site, State()).summary:
            return msgspec.json.encode(await self._admit(asked))
        return msgspec.json.encode(replace(await self._admit_tagged(asked, tags, inviter), tags=tags))

    async def _admit_tagged(self, proposal: Proposal, tags: tuple[str, ...], inviter: Caller) -> Welcome:
        context = Context(self._agent, inviter, drop_event)
        if await read_copy(self._agent):
            await check_may_tag(context)
        welcome = await self._admit(proposal)
        if welcome.directory is None:
            return welcome
        await change_tags(context, [proposal.site.lower()], tags)
        log = (await require_copy(self._agent)).log
        return replace(welcome, hooks=welcome.hooks | {SETTINGS_HOOK: msgspec.json.encode(log)})

    async def _admit(self, proposal: Proposal) -> Welcome:
        if self._sites.name != self._sites.primary:
            return await self._ask_primary(proposal)
        async with self._admitting:
            return await admit(self._agent, self._sites, proposal)

    async def _ask_primary(self, proposal: Proposal) -> Welcome:
        """The primary wants an admin's signature, so that a stolen host cannot add sites."""
        agent, sites = self._agent, self._sites
        request = requests.AdmitSite(msgspec.json.encode(replace(proposal, dialled="")).decode())
        try:
            answer = await call_site(Context(agent, Caller("root"), drop_event), sites.primary, request)
        except (Forbidden, Unauthenticated) as error:
            raise Refused(
                f"{sites.name} needs an admin's login to add a site: {error.message}",
                hint=f"luc site login on {agent.node} in {sites.name}, then repeat this command",
            ) from None
        welcome = decode(answer.encode(), Welcome)
        if welcome.directory is None:
            return welcome
        await _publish_forward(agent, sites, proposal)
        return replace(welcome, entries=(*welcome.entries, sites.entries[sites.name]))

    async def check_host(self, application: Application) -> str:
        sites, site = self._sites, application.site
        await sites.refresh()
        if sites.federated and not application.renews:
            await check_may_start(self._agent, Work.JOIN)
        if not sites.federated or application.renews or application.witness:
            return ""
        with suppress(UnknownObject):
            if site and (cell := sites.cell_of(site)).name != sites.name:
                hosts = listed((endpoint(address)[0] for address in cell.addresses), 3) or "behind NAT"
                raise Refused(
                    f"the site {site} has another registry than {sites.name}, which made this invitation",
                    hint=f"luc cluster invite on a host of {cell.name} ({hosts}) prints the command to use",
                )
        return self._agent.config.agent.site

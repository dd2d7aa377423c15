"""A rollout's file approves the standby copies that it names, as an admin has signed its digest.

The origin shows the file to the holder, which takes all limits of the copy from it.
"""

from __future__ import annotations

import asyncio

import msgspec
from msgspec.structs import replace

from lucos.access.owners.ledger import accounts_of
from lucos.api import requests
from lucos.api.requests.backups import StandbyOffer
from lucos.common.errors import Refused
from lucos.control.arguments.ve_files import ve_from
from lucos.control.components import AgentComponents
from lucos.environments.records.standbys import STANDBYS, Standby
from lucos.environments.vefile.each_site import Template
from lucos.model import VirtualEnvironment
from lucos.model.vefile import VeFile
from lucos.model.vm.durability import standby_of
from lucos.registry.releases import all_upgraded
from lucos.sites.copies import holder
from lucos.sites.copies.approval import confirm_standby, offer_standby
from lucos.sites.copies.messages import layout_of
from lucos.sites.copies.origin import own_context
from lucos.sites.copies.privileges import privileges_of
from lucos.sites.copies.records import RECOVERIES
from lucos.sites.rollouts.copies import file_for
from lucos.sites.rollouts.peers import FILE_S, fetch_file
from lucos.sites.rollouts.records import ROLLOUTS, Revision, digest_of
from lucos.sites.shared.tags import is_selected

HOLD = "rollout.standby"


class Hold(msgspec.Struct, frozen=True):
    revision_id: str
    content: str
    offer: StandbyOffer


async def request_copy(agent: AgentComponents, name: str, revision: Revision, site: str) -> None:
    offer = await offer_standby(own_context(agent), requests.OfferStandby(name))
    request = Hold(revision.id, await fetch_file(agent, revision, []), offer)
    await agent.sites.call(site, HOLD, request, bool, FILE_S)
    await confirm_standby(own_context(agent), requests.ConfirmStandby(name, site, offer.standby_id))


async def hold_copy(agent: AgentComponents, peer: str, request: Hold) -> bool:
    revision, offered = await _revision(agent, peer, request), request.offer.ve
    template = await asyncio.to_thread(Template, msgspec.json.decode(request.content, type=VeFile))
    file = await asyncio.to_thread(file_for, template, "", peer, revision.pins)
    signed = await ve_from(own_context(agent), None, file, warn=False, dry_run=True)
    is_holder = standby_of(signed.reliability.standby).site == agent.sites.name
    if not is_holder or layout_of(offered).keys() - layout_of(signed).keys():
        raise Refused(f"the file of {signed.name} asks for no copy of these disks in {agent.sites.name}")
    if not await accounts_of(agent, offered.owner):  # the admin who has started the rollout
        signed = replace(signed, owner=offered.owner)
    hold = requests.HoldStandby(offered, request.offer.standby_id, _largest_bytes(signed, revision))
    new = holder.standby_for(agent, peer, hold)
    await _hold(
        agent, replace(new, withheld=privileges_of(new.ve) - privileges_of(signed), rollout=signed.name)
    )
    return True


async def _revision(agent: AgentComponents, peer: str, request: Hold) -> Revision:
    rollout = await ROLLOUTS.get(agent, request.offer.ve.name)
    if rollout and await is_selected(agent, rollout.current.selector, peer):
        for revision in rollout.revisions:
            if (revision.id, revision.digest) == (request.revision_id, digest_of(request.content)):
                return revision
    raise Refused(f"no rollout with this file selects {peer}")


def _largest_bytes(ve: VirtualEnvironment, revision: Revision) -> int:
    sizes_gib = [vm.disk_gib for vm in ve.vms] + [disk.size_gib for vm in ve.vms for disk in vm.disks]
    return max([max(sizes_gib) << 30, *(pin.size_bytes for pin in revision.pins.values())])


async def _hold(agent: AgentComponents, new: Standby) -> None:
    """A site gets one copy for each rollout, also if it renames the VE. What a user has approved stays."""
    if not await all_upgraded(agent):  # such a host would recover withheld privileges
        raise Refused(f"a host of {agent.sites.name} has release 0.4.0")
    if await RECOVERIES.record(agent, new.name):
        raise Refused(f"{agent.sites.name} has recovered {new.ve.name}")
    for old in await STANDBYS.values(agent, f"{new.cell_number}/"):
        if old.name == new.name:
            withheld = new.withheld - (privileges_of(old.ve) - old.withheld)
            new = replace(new, disk_bytes_max=max(new.disk_bytes_max, old.disk_bytes_max), withheld=withheld)
        elif old.rollout == new.rollout:
            raise Refused(f"{agent.sites.name} holds this copy as {old.ve.name}")
    await holder.hold(agent, new)

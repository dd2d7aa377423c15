"""The operations of `luc site split`."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator

from msgspec.structs import replace

from lucos.actors import address
from lucos.api import requests
from lucos.api.answers import Obstacle, SplitPlan, SplitStatus
from lucos.cluster.disk_service import shares_images
from lucos.cluster.etcd.identity import new_identity
from lucos.cluster.etcd.member import authority_key
from lucos.cluster.etcd.releases import ETCD_TAG, numbers, releases_of, too_old
from lucos.cluster.etcd.state_file import known_voters
from lucos.common.clock import unix_s
from lucos.common.errors import AlreadyExists, Busy, Refused, UnknownObject
from lucos.common.plain import listed
from lucos.control.components import AgentComponents
from lucos.control.context import Context, Permission
from lucos.control.federation.directory import check_name
from lucos.control.maintenance import Work, find_running
from lucos.control.power_states import POWER
from lucos.control.queries.trackers import survey_of
from lucos.control.roster import NAMES
from lucos.control.table import operation
from lucos.environments.accounts import ACCOUNTS
from lucos.environments.messages import Surveyed
from lucos.environments.name_lookup import unknown
from lucos.environments.records.ves import VES
from lucos.model.vm.data_disk import OF_DISK
from lucos.networks.encryption import RELAY_TAG
from lucos.sites import admission
from lucos.sites.split.controller import SPLITTER, SplitChanged, placements_in
from lucos.sites.split.fates import Side
from lucos.sites.split.plan import Plan
from lucos.sites.split.record import SPLIT, Phase, Place, Split, reports_of, waiting_for
from lucos.sites.split.records import Records, image_records, snapshot_of, values_in
from lucos.volumes.records import DISKS


@operation(requests.PlanSplit, needs=Permission.GOVERN, reads=True, local=True)
async def plan_split(context: Context, request: requests.PlanSplit) -> SplitPlan:
    return (await _plan(context.agent, request.name.lower()))[1]


# Not recorded, as the result may have a token.
@operation(requests.SplitSite, needs=Permission.GOVERN, local=True, recorded=False, always_audited=True)
async def split_site(context: Context, request: requests.SplitSite) -> str:
    agent = context.agent
    last = await SPLIT.record(agent)
    split, plan = await _plan(agent, request.name.lower())
    for obstacle in plan.obstacles:
        raise Refused(obstacle.text, hint=obstacle.fix)
    context.begin_step()
    number, text = await admission.expect(agent, agent.sites, split.site)
    if not await SPLIT.put(agent, "", replace(split, number=number), last.version if last else 0):
        raise Busy("another split has just started", hint="repeat the command")
    for host in split.hosts:
        agent.runtime.deliver(address(host, SPLITTER), SplitChanged(), SPLITTER)
    return text


@operation(requests.ShowSplit, needs=Permission.GOVERN, reads=True, local=True)
async def show_split(context: Context, _: requests.ShowSplit) -> SplitStatus:
    agent = context.agent
    if (split := await SPLIT.get(agent)) is None:
        return SplitStatus()
    hosts, reports = await agent.roster.hosts(), await reports_of(agent, split)
    committed = split.phase is Phase.COMMITTED
    reports = {
        host: each for host, each in reports.items() if host in hosts and (each.waiting or not committed)
    }
    return SplitStatus(split.site, split.phase, (*waiting_for(split, reports),), split.why)


@operation(requests.AbortSplit, needs=Permission.GOVERN, local=True, always_audited=True)
async def abort_split(context: Context, request: requests.AbortSplit) -> None:
    site = request.name.lower()

    def abort(split: Split | None) -> Split:
        if split is None or split.site != site:
            raise UnknownObject(f"there is no split of {site!r}", hint="luc site ls lists the sites")
        if split.phase in (Phase.COMMITTED, Phase.DONE):
            hint = f"luc site split {site} --yes waits for its end; if {site} is lost: luc site rm {site}"
            raise Refused(f"the split of {site} is committed, and cannot be undone", hint=hint)
        return split.aborted(f"{context.caller.name} aborted it")

    await SPLIT.update(context.agent, "", abort)


async def _plan(agent: AgentComponents, site: str) -> tuple[Split, SplitPlan]:
    check_name(site)
    if other := await find_running(agent, {Work.SPLIT}):  # `Plan.delays` waits for the other conflicts
        raise other.refusal()
    await agent.sites.refresh()
    if site in agent.sites.others:
        raise AlreadyExists(f"{site} is autonomous already", hint="luc site ls lists the sites")
    survey, records = await survey_of(agent), await snapshot_of(agent)
    survey = replace(survey, members=(*{m.node: m for m in (*survey.members, *agent.members())}.values(),))
    hosts = values_in(records, NAMES)
    members = sorted((member for member in survey.members if member.node in hosts), key=lambda m: m.node)
    servers = [member for member in members if not member.witness]
    if not (own := [member for member in servers if member.site.lower() == site]):
        raise unknown("site", site, {member.site for member in servers} - {""})
    if own == servers and len(members) == len(hosts):
        raise Refused(f"{site} shares its registry with no other site", hint="luc site ls lists the sites")
    places = {m.node: Place(m.address, m.membership_port, m.site) for m in members}
    moving = {member.node: places.pop(member.node) for member in own}
    # An older etcd cannot join a newer one.
    by_age = sorted(own, key=lambda member: numbers(member.tags.get(ETCD_TAG, "")))
    founder, deputy = by_age[0].node, by_age[1].node if len(own) > 1 else ""
    split = Split(new_identity(unix_s()).id, site, 0, moving, places, agent.node, founder, deputy)
    obstacles = [*_host_obstacles(agent, split, survey, records)]
    if last := await SPLIT.get(agent):
        reports = await reports_of(agent, last)
        if late := [host for host in reports if host in hosts and reports[host].done is not last.phase]:
            obstacles.append(
                Obstacle(f"the last split has not ended on {listed(late, 3)}", "luc doctor --all")
            )
    return split, await asyncio.to_thread(_describe, agent, split, survey, records, obstacles)


def _describe(
    agent: AgentComponents, split: Split, survey: Surveyed, records: Records, obstacles: list[Obstacle]
) -> SplitPlan:
    free_mib = {
        host: int(each.node.capacity.memory_mib) - sum(vm.spec.plain_mib for vm in each.instances)
        for host, each in survey.snapshots.items()
        if not (each.node.draining or each.node.closure)
    }
    plan = Plan(agent.tables, records, split, placements_in(survey), free_mib)
    side = Side(agent.tables, records, replace(split, names=plan.names), moves=True)
    accounts = values_in(records, ACCOUNTS)
    return SplitPlan(
        split.site,
        hosts=(*split.moving,),
        ves=tuple(name for name in values_in(records, VES) if name in plan.names),
        disks=tuple(name for name in values_in(records, DISKS) if name + OF_DISK in plan.names),
        images=tuple(name for name in image_records(records, "names") if name in side.used_images),
        voters=tuple(sorted(split.moving.keys() & known_voters(agent.config))),
        replicas=(*plan.crossing_replicas(),),
        owners=tuple(owner for owner, account in accounts.items() if account.names.keys() & plan.names),
        other_hosts=(*split.staying,),
        obstacles=(*obstacles, *plan.obstacles()),
    )


def _host_obstacles(
    agent: AgentComponents, split: Split, survey: Surveyed, records: Records
) -> Iterator[Obstacle]:
    config, sites, hosts = agent.config, agent.sites, values_in(records, NAMES)
    rejoin = "luc cluster join --site NAME --autonomous makes a new site; backups move VEs there"
    if asleep := sorted(it.node.name for it in values_in(records, POWER).values() if it.sleeps):
        yield Obstacle(f"switched off: {listed(asleep, 5)}", "luc power-saving off; luc host power on HOST")
    if absent := sorted(hosts.keys() - {*asleep} - (survey.snapshots.keys() & split.hosts)):
        yield Obstacle(
            f"no answer from {listed(absent, 5)}", "start each host, or luc host rm HOST if it is lost"
        )
    if not (config.registry.managed and shares_images(config)):
        yield Obstacle("the registry or the image store is not the one of luc cluster create", rejoin)
    if relayed := [member.node for member in survey.members if member.present and RELAY_TAG in member.tags]:
        yield Obstacle(f"the cluster has hosts behind NAT: {listed(relayed, 3)}", rejoin)
    if sites.name != sites.primary:
        yield Obstacle(f"only the primary site, {sites.primary}, admits sites", "luc site promote, here")
    if sites.name == split.site:
        yield Obstacle(f"this registry has the name {split.site}", "luc site split each other site instead")
    voters = known_voters(config)
    if old := sorted(split.staying.keys() & too_old(releases_of(survey.members), voters)):
        yield Obstacle(f"etcd on {listed(old, 3)} is too old for a vote", "upgrade Debian there")
    if agent.node in split.moving or not authority_key(config).exists():
        outside = [host for host in split.staying if not hosts[host].witness]
        able = [host for host in outside if host in voters] or outside
        text = f"a split starts on a registry member outside {split.site}"
        yield Obstacle(text, f"luc site split {split.site} on {' or '.join(able[:5])}")

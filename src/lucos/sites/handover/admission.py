"""What each cell checks before a hand-over changes anything."""

from __future__ import annotations

import secrets
from contextlib import AbstractAsyncContextManager, nullcontext
from functools import partial

from msgspec.structs import replace

from lucos.access.owners.admission import admitted
from lucos.access.owners.stock import images_in, sizes_of
from lucos.access.quotas.amounts import of_vms
from lucos.actors.crossing import DescribeVm
from lucos.actors.ports import HYPERVISOR
from lucos.common.errors import Busy, Refused, UnknownObject
from lucos.control import backup_targets as backups
from lucos.control.calls import call
from lucos.control.components import AgentComponents
from lucos.control.federation.service import REQUEST_S
from lucos.control.queries.trackers import SURVEY_TIMEOUT_S, survey_of
from lucos.environments.accounts import ACCOUNTS
from lucos.environments.backups.schedules import duties
from lucos.environments.context import ACTION_TIMEOUT_S
from lucos.environments.durability import has_kept_disks, volumes_of
from lucos.environments.messages import MigrateToSite, Surveyed
from lucos.environments.name_lookup import known_vms, unknown, ve_of
from lucos.environments.near.relocation import BUSY_MAX
from lucos.environments.records.moves import MOVES
from lucos.environments.records.spans import SPANS, check_movable, described, shared_with
from lucos.environments.records.ves import VES
from lucos.environments.sleepers import POWER_SAVER, WAKE_ANSWER_S, AskSleepers, as_awake
from lucos.environments.vefile.pending import pending_changes
from lucos.model import Resources, VeState, VmSpec
from lucos.model.vm.counted import shortage
from lucos.model.vm.features import lacked_feature
from lucos.resources.messages import HOST, Snapshot, TakeSnapshot
from lucos.resources.repair_problem import POLICY, holding
from lucos.sites.handover import safeguards
from lucos.sites.handover.messages import CHECK, Offer
from lucos.sites.handover.protocol import unfinished
from lucos.volumes.records import VOLUMES

HOSTS_TRIED_MAX = 3


async def own_snapshot(agent: AgentComponents) -> Snapshot:
    return await call(agent, HOST, TakeSnapshot, SURVEY_TIMEOUT_S)


async def offer_for(agent: AgentComponents, request: MigrateToSite, peer: str) -> Offer:
    """On the VM's host. Raises if the VM must stay."""
    vm, name = request.vm, ve_of(request.vm)
    if move := await MOVES.get(agent, vm):
        raise unfinished(move)
    span, part = await SPANS.get(agent, name), await VES.get(agent, name)
    if not (span and part) or peer not in span.members or peer == agent.sites.name:
        raise Refused(f"{peer} is not another site of {name}", hint=f"luc ve add-site {name} {peer}")
    check_movable(span.ve, vm)
    spec = next((each for each in part.on if each.id == vm), None)
    instance = next((each for each in (await own_snapshot(agent)).instances if each.spec.id == vm), None)
    if not (spec and instance) or part.state is not VeState.RUNNING:
        raise Refused(f"{vm} does not run on {agent.node}, or is about to stop", hint="see luc ps")
    if pending := pending_changes(instance.spec, spec):  # the other site builds the VM from its record
        hint = f"luc reboot {vm} applies the change; or edit it back"
        raise Refused(f"{vm} cannot leave its site with a pending change of {pending[0].field}", hint=hint)
    if described(spec) != described(span.spec(vm)):
        hint = f"luc ve add-site {name} {peer} updates the other sites"
        raise Refused(f"{vm} has changed since its other sites recorded it", hint=hint)
    answer = await call(agent, HYPERVISOR, partial(DescribeVm, vm=vm), ACTION_TIMEOUT_S)
    assert answer.machine
    place, load = (request.site.lower(), request.host), (instance.demand.cpu_pct, instance.disk_mib)
    key, backed_up = secrets.token_hex(16), await _is_backed_up(agent, spec)
    offer = Offer(
        vm,
        key,
        span.id,
        span.revision,
        answer.machine,
        *place,
        *load,
        request.overbook,
        backed_up,
        bool(request.by),
    )
    return offer if request.by else await _automatic(agent, spec, peer, replace(offer, home=request.home))


async def _automatic(agent: AgentComponents, spec: VmSpec, peer: str, offer: Offer) -> Offer:
    """Adds the conditions of a migration that no user has asked for."""
    if spec.lan_names:
        why = f"{spec.id} is on the LAN {spec.lan_names[0]} of {agent.sites.name}"
        raise Refused(why, hint=f"luc migrate {spec.id} {peer} puts it on that site's LAN")
    needs = safeguards.provided(await survey_of(agent), spec, (await own_snapshot(agent)).node)
    if offer.home and offer.home.site == peer:  # what only its refuge provides must not keep it there
        needs &= {*offer.home.safeguards}
        offer = replace(offer, backed_up=offer.backed_up and offer.home.backed_up)
    return replace(offer, needs=tuple(sorted(needs)))


async def check_offer(agent: AgentComponents, peer: str, offer: Offer) -> None:
    """Raises unless `peer` would take the VM. Release 0.4.0, which ignores `needs` and `home`, refuses."""
    await agent.sites.call(peer, CHECK, offer, list[str], REQUEST_S)


async def _is_backed_up(agent: AgentComponents, spec: VmSpec) -> bool:
    """Whether a schedule of this site would back the VM up. Each site has its own targets and schedules."""
    part = await VES.get(agent, spec.ve)
    if not (part and has_kept_disks(spec)):
        return False
    targets = [each.record for each in await backups.targets(agent)]
    found = duties([replace(part, vms=(spec,))], targets, await backups.tag_schedules(agent), ())
    return any(duty.state.name == part.name and not duty.state.error for duty in found)


async def hosts_for(agent: AgentComponents, peer: str, offer: Offer, *, dry_run: bool = False) -> list[str]:
    """The hosts to try, best first. Each host checks its capacity and the rules again."""
    span, here = await shared_with(agent, ve_of(offer.vm), offer.span_id, peer), agent.sites.name
    spec = offer.machine.fit(span.spec(offer.vm))
    if move := await MOVES.get(agent, spec.id):
        raise unfinished(move)
    if offer.backed_up and not await _is_backed_up(agent, spec):
        hint = f"in {here}, run luc backup target add, and luc backup schedule add for a tag's schedule"
        raise Refused(f"{peer} backs up {spec.id} on a schedule, and {here} would not", hint=hint)
    for image in sorted(images_in([spec])):
        try:
            await agent.check_image(image)
        except UnknownObject:
            hint = f"luc --site {here} image pull {peer}/{image}"
            raise Refused(f"{here} lacks the image {image} of {spec.id}", hint=hint) from None
    survey = await survey_of(agent)
    if spec.id in known_vms(survey):
        raise Refused(f"{here} has a VM {spec.id} already", hint="luc ps lists the VMs of all sites")
    if offer.home and offer.home.site == here:
        survey = as_awake(survey)
    hosts = {name: s for name, s in survey.snapshots.items() if (s.node.site.lower() or here) == offer.site}
    if offer.host:
        if offer.host not in survey.snapshots:
            raise unknown(f"reachable host of {here}", offer.host, survey.snapshots)
        hosts = {offer.host: survey.snapshots[offer.host]}
    objections = {name: _objection(survey, host, spec, offer) for name, host in sorted(hosts.items())}
    if all(objections.values()):
        why = "; ".join([*objections.values()][:HOSTS_TRIED_MAX]) or "none answers"
        raise Refused(f"no host of {offer.site} takes {spec.id}: {why}", hint="luc host ls shows the hosts")
    urgent = offer.overbook or offer.by_user
    takers = [n for n, why in objections.items() if not why and (urgent or hosts[n].busy < BUSY_MAX)]
    if not takers:
        raise Busy(f"the hosts of {offer.site} are busy with other migrations")
    awake = [name for name in takers if name not in survey.asleep]
    if not (awake or dry_run):
        await wake(agent, takers[0], f"{spec.id} returns from {peer}")
        raise Busy(f"{takers[0]} is waking")

    leftovers = await leftovers_of(agent, spec, span.id)

    def rank(name: str) -> tuple[int, bool, int, float]:
        fellows = sum(each.spec.ve == spec.ve for each in hosts[name].instances) if spec.constraints else 0
        return fellows, name not in leftovers, hosts[name].busy, -_free(hosts[name]).cpu_pct

    return sorted(awake, key=rank)[:HOSTS_TRIED_MAX]


async def leftovers_of(agent: AgentComponents, spec: VmSpec, span_id: str) -> dict[str, dict[str, str]]:
    """The `Arrival.leftovers` of each host that has any."""
    found: dict[str, dict[str, str]] = {}
    for volume in volumes_of([spec]):
        if lineage := await VOLUMES.get(agent, f"{volume}/"):
            for host, disk in lineage.leftovers(span_id).items():
                found.setdefault(host, {})[volume] = disk
    return found


def _free(host: Snapshot) -> Resources:
    return host.node.capacity - host.reserved - holding(host.instances)


def objection(host: Snapshot, spec: VmSpec, disk_mib: int, processor: str = "") -> str:
    """Why the host cannot run the VM, whatever its CPU load; "" if it can."""
    node = host.node
    if refusal := node.refusal(spec.ve):
        return refusal
    if node.draining or not node.online:
        return f"{node.name} is {'draining' if node.draining else 'in standby'}"
    lacking = (
        node.platform.lacks(spec.cpu_model, spec.machine, processor, spec.lan_names, spec.vendor)
        or lacked_feature(node.platform, spec, moves=True)
        or ("memory" if _free(host).memory_mib < spec.plain_mib else "")
        or shortage(spec.counted, node.free_counted(host.instances))
        or safeguards.lacked_space(node, spec, disk_mib)
    )
    return lacking and f"{node.name} lacks {lacking}"


def _objection(survey: Surveyed, host: Snapshot, spec: VmSpec, offer: Offer) -> str:
    node = host.node
    if why := objection(host, spec, offer.disk_mib, offer.machine.processor):
        return why
    crowded = host.violation or _free(host).cpu_pct - offer.cpu_pct < POLICY.packing * node.capacity.cpu_pct
    if crowded and not offer.overbook:
        return f"{node.name} lacks CPU"
    if offer.needs and (missing := {*offer.needs} - safeguards.offered(survey, spec, node, offer.disk_mib)):
        return f"{node.name} lacks {min(missing)}"
    return ""


async def wake(agent: AgentComponents, host: str, cause: str) -> None:
    await call(agent, POWER_SAVER, partial(AskSleepers, wake=(host,), cause=cause), WAKE_ANSWER_S)


async def quota_for(agent: AgentComponents, peer: str, offer: Offer) -> AbstractAsyncContextManager[None]:
    """Reserves the VM's resources in this site's share of its owner's quota."""
    span = await shared_with(agent, ve_of(offer.vm), offer.span_id, peer)
    spec, part = span.spec(offer.vm), await VES.get(agent, span.ve.name)
    account = await ACCOUNTS.get(agent, part.owner) if part and part.owner else None
    if account is None or spec.ve not in account.names:
        return nullcontext()
    amounts = of_vms([spec], (await sizes_of(agent, images_in([spec]))).__getitem__)
    return admitted(agent, account.owner, {spec.ve, *(disk.kept for disk in spec.disks)}, amounts)

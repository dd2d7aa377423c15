"""What each cell checks before a hand-over changes anything."""

from __future__ import annotations

import re
import secrets
from collections.abc import Iterator
from contextlib import AbstractAsyncContextManager, nullcontext
from functools import partial

from msgspec import UNSET
from msgspec.structs import replace

from lucos.access.owners.admission import admitted
from lucos.access.owners.stock import images_in, sizes_of
from lucos.access.quotas.amounts import of_vms
from lucos.actors.crossing import DescribeVm, Machine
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
from lucos.environments.name_lookup import host_of, instances_of, known_vms, resolve_ve, unknown, ve_of
from lucos.environments.near.relocation import BUSY_MAX
from lucos.environments.records.moves import MOVES
from lucos.environments.records.spans import SPANS, Span, check_movable, described, shared_with
from lucos.environments.records.ves import VES
from lucos.environments.sleepers import POWER_SAVER, WAKE_ANSWER_S, AskSleepers, as_awake
from lucos.environments.vefile.pending import pending_changes
from lucos.model import Instance, Resources, VeState, VmSpec, VmState
from lucos.model.vm.counted import shortage
from lucos.model.vm.features import lacked_feature
from lucos.model.vm.layout import with_slots_of
from lucos.registry.releases import all_upgraded
from lucos.resources.messages import HOST, Snapshot, TakeSnapshot
from lucos.resources.repair_problem import POLICY, holding
from lucos.sites.handover import safeguards
from lucos.sites.handover.messages import CHECK, Accepted, Offer
from lucos.sites.handover.protocol import unfinished
from lucos.volumes.generation_ids import generation_id_of
from lucos.volumes.records import DISKS, VOLUMES

HOSTS_TRIED_MAX = 3
_MOVABLE = VeState.RUNNING, VeState.PAUSED, VeState.STOPPED


async def own_snapshot(agent: AgentComponents) -> Snapshot:
    return await call(agent, HOST, TakeSnapshot, SURVEY_TIMEOUT_S)


async def leaving_instance(agent: AgentComponents, survey: Surveyed, vm: str) -> Instance:
    """A stopped VM has no host. Raises unless the VM is running, paused or stopped."""
    part = resolve_ve(survey, ve_of(vm))
    if (spec := next((each for each in part.vms if each.id == vm), None)) is None:
        raise unknown("VM", vm, known_vms(survey))
    if part.state is VeState.SLEEPING:
        why = f"{part.name} is suspended, and saved memory stays in its site"
        raise Refused(why, hint=f"luc resume {part.name}")
    instance = instances_of(survey).get(vm)
    if vm in part.off and not instance and part.state in _MOVABLE and vm not in part.ending:
        lineages = [await VOLUMES.get(agent, f"{volume}/") for volume in volumes_of([spec])]
        size_bytes = sum(each.current.unsaved_bytes for each in lineages if each and each.current)
        return Instance(described(spec), None, VmState.READY, Resources(), size_bytes >> 20)
    host_of(survey, vm)
    is_live = instance and instance.state in (VmState.RUNNING, VmState.PAUSED)
    if not (instance and is_live and spec in part.on and part.state in (VeState.RUNNING, VeState.PAUSED)):
        raise Refused(f"{vm} is starting or stopping", hint="repeat the command when that has ended")
    if {disk.name for disk in instance.spec.disks} != {disk.name for disk in spec.disks}:
        raise Refused(f"{vm} gains or loses a disk at its next start", hint=f"luc reboot {vm}")
    return instance


async def offer_for(agent: AgentComponents, request: MigrateToSite, peer: str) -> Offer:
    """On the VM's host, if it has one. Raises if the VM must stay."""
    vm, name = request.vm, ve_of(request.vm)
    if move := await MOVES.get(agent, vm):
        raise unfinished(move)
    span, survey = await SPANS.get(agent, name), await survey_of(agent, name)
    if not span or peer not in span.members or peer == agent.sites.name:
        raise Refused(f"{peer} is not another site of {name}", hint=f"luc ve add-site {name} {peer}")
    instance = await leaving_instance(agent, survey, vm)
    specs = {each.id: each for each in resolve_ve(survey, name).vms}
    check_movable(span.ve, vm, specs.keys() - {*request.along} if request.by else None)
    spec, is_pending = specs[vm], bool(instance.node and pending_changes(instance.spec, specs[vm]))
    if described(spec) != described(span.spec(vm)) or (
        is_pending and pending_changes(instance.spec, span.booted_spec(vm))
    ):
        hint = f"luc migrate {vm} {peer} updates the other sites"
        raise Refused(f"{vm} has changed since its other sites recorded it", hint=hint)
    offer = Offer(
        vm,
        secrets.token_hex(16),
        span.id,
        span.revision,
        await _machine_of(agent, instance),
        request.site.lower(),
        request.host,
        instance.demand.cpu_pct,
        instance.disk_mib,
        request.overbook,
        await _is_backed_up(agent, spec),
        by_user=bool(request.by),
        stopped=not instance.node,
        as_booted=is_pending,
        generation_id=await _generation_id(agent, spec),
        slots=with_slots_of(spec, spec, instance.spec if instance.node else None).slots or (),
        disk_tags={it.name: known.tags for it in spec.disks if (known := await DISKS.get(agent, it.name))},
    )
    if not request.by:
        return await _automatic(agent, spec, peer, replace(offer, home=request.home))
    had = safeguards.provided(await survey_of(agent), spec, (await own_snapshot(agent)).node)
    return replace(offer, had=tuple(sorted(had)))


async def _machine_of(agent: AgentComponents, vm: Instance) -> Machine:
    if not vm.node:
        return Machine(vm.spec.cpu, vm.spec.memory_mib)
    answer = await call(agent, HYPERVISOR, partial(DescribeVm, vm=vm.spec.id), ACTION_TIMEOUT_S)
    assert answer.machine
    return answer.machine


async def _generation_id(agent: AgentComponents, spec: VmSpec) -> str:
    lineages = [await VOLUMES.get(agent, f"{name}/") for name in volumes_of([spec])]
    return generation_id_of(it.current.generation_share if it and it.current else "" for it in lineages)


def lacks_generation_ids(site: str, vm: str) -> Refused:
    why = f"a host of {site} runs release 0.4.0, which cannot keep the generation ID of {vm}"
    return Refused(why, hint=f"run luc cluster upgrade in {site}")


def arriving_spec(span: Span, offer: Offer) -> VmSpec:
    """The target builds the VM from its own record."""
    spec = span.booted_spec(offer.vm) if offer.as_booted else span.spec(offer.vm)
    spec = replace(spec, slots=offer.slots or UNSET)
    return spec if offer.stopped else offer.machine.fit(spec)


async def acceptance(agent: AgentComponents, peer: str, offer: Offer, hosts: list[str]) -> list[Accepted]:
    """The answer for each of these hosts."""
    spec = (await shared_with(agent, ve_of(offer.vm), offer.span_id, peer)).spec(offer.vm)
    survey, ends_backups = await survey_of(agent), offer.backed_up and not await _is_backed_up(agent, spec)

    def accepted(name: str) -> Accepted:
        host = survey.snapshots.get(name)
        offered = safeguards.offered(survey, spec, host.node, offer.disk_mib) if host else ()
        return Accepted(name, tuple(each for each in offer.had or () if each not in offered), ends_backups)

    return [*map(accepted, hosts)]


def consequences(spec: VmSpec, offer: Offer, accepted: Accepted, peer: str) -> Iterator[str]:
    """What the user must hear about a migration."""
    if lacks := offer.had if accepted.lacks is None else accepted.lacks:
        yield f"{peer} {'lacks' if accepted.lacks else 'may lack'} {' and '.join(lacks)}"
    if accepted.ends_backups:
        yield f"{peer} makes no scheduled backup of it: see luc --site {peer} backup target ls"
    for lan in spec.lan_names:
        yield f"it is on the LAN {lan} of {peer} now"
    if spec.fresh and spec.image:
        yield f"its fresh disk starts from the image {spec.image} of {peer} now"
    for image in filter(None, spec.cdroms):
        yield f"its CD is the image {image} of {peer} now"


async def _automatic(agent: AgentComponents, spec: VmSpec, peer: str, offer: Offer) -> Offer:
    """Adds the conditions of a migration that no user has asked for."""
    if offer.state is not VmState.RUNNING or any(spec.cdroms):
        raise Refused(f"{spec.id} does not run, or has a CD", hint=f"luc migrate {spec.id} {peer} moves it")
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
    spec = arriving_spec(span, offer)
    if move := await MOVES.get(agent, spec.id):
        raise unfinished(move)
    if offer.machine.generation_id and not await all_upgraded(agent):
        raise lacks_generation_ids(here, spec.id)
    if offer.had is None and offer.backed_up and not await _is_backed_up(agent, spec):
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
    hosts = candidates(survey, here, offer.site, offer.host)
    objections = {name: _objection(survey, host, spec, offer) for name, host in hosts.items()}
    urgent = offer.overbook or offer.by_user
    able = check_takers(here, offer.site, spec.id, objections)
    takers = [n for n in able if urgent or hosts[n].busy < BUSY_MAX]
    if not takers:
        raise Busy(f"the hosts of {offer.site} are busy with other migrations")
    awake = [name for name in takers if name not in survey.asleep]
    if not (awake or dry_run):
        await wake(agent, takers[0], f"{spec.id} returns from {peer}")
        raise Busy(f"{takers[0]} is waking")

    leftovers = await leftovers_of(agent, spec, span.id)

    gathered = {vm for rule in spec.constraints if rule.kind == "gather" for vm in rule.members}

    def rank(name: str) -> tuple[bool, int, bool, int, float]:
        is_apart = gathered.isdisjoint(each.spec.id for each in hosts[name].instances)
        fellows = sum(each.spec.ve == spec.ve for each in hosts[name].instances) if spec.constraints else 0
        return is_apart, fellows, name not in leftovers, hosts[name].busy, -free_of(hosts[name]).cpu_pct

    return sorted(awake, key=rank)[:HOSTS_TRIED_MAX]


def candidates(survey: Surveyed, cell: str, site: str, host: str) -> dict[str, Snapshot]:
    if not host:
        return {n: s for n, s in sorted(survey.snapshots.items()) if (s.node.site.lower() or cell) == site}
    if host not in survey.snapshots:
        raise unknown(f"reachable host of {cell}", host, survey.snapshots)
    return {host: survey.snapshots[host]}


def check_takers(cell: str, site: str, vm: str, objections: dict[str, str]) -> list[str]:
    if takers := [host for host, why in objections.items() if not why]:
        return takers
    why = "; ".join([*objections.values()][:HOSTS_TRIED_MAX]) or "none answers"
    hint = "host ls shows the hosts"
    if lacking := re.search(r"lacks the (LAN|pool) ([\w.-]+)", why):
        kind, name = lacking.groups()
        hint = f"lan add {name} --interface NIC" if kind == "LAN" else f"pool add {name} PATH"
    raise Refused(f"no host of {site} takes {vm}: {why}", hint=f"luc --site {cell} {hint}")


async def leftovers_of(agent: AgentComponents, spec: VmSpec, span_id: str) -> dict[str, dict[str, str]]:
    """The `Arrival.leftovers` of each host that has any."""
    found: dict[str, dict[str, str]] = {}
    for volume in volumes_of([spec]):
        if lineage := await VOLUMES.get(agent, f"{volume}/"):
            for host, disk in lineage.leftovers(span_id).items():
                found.setdefault(host, {})[volume] = disk
    return found


def free_of(host: Snapshot) -> Resources:
    return host.node.capacity - host.reserved - holding(host.instances)


def objection(
    host: Snapshot, spec: VmSpec, disk_mib: int, processor: str = "", *, stopped: bool = False
) -> str:
    """Why the host cannot run the VM, whatever its CPU load; "" if it can."""
    node = host.node
    if refusal := node.refusal(spec.ve):
        return refusal
    if node.draining or not node.online:
        return f"{node.name} is {'draining' if node.draining else 'in standby'}"
    lacking = (
        node.platform.lacks(spec.cpu_model, spec.machine, processor, spec.lan_names, spec.vendor)
        or lacked_feature(node.platform, spec, moves=not stopped)
        or ("memory" if free_of(host).memory_mib < spec.plain_mib and not stopped else "")
        or shortage(spec.counted, node.free_counted(() if stopped else host.instances))
        or safeguards.lacked_space(node, spec, disk_mib)
    )
    return lacking and f"{node.name} lacks {lacking}"


def overload(host: Snapshot, cpu_pct: float) -> str:
    crowded = host.violation or free_of(host).cpu_pct - cpu_pct < POLICY.packing * host.node.capacity.cpu_pct
    return f"{host.node.name} lacks CPU" if crowded else ""


def _objection(survey: Surveyed, host: Snapshot, spec: VmSpec, offer: Offer) -> str:
    node, copied_mib = host.node, 0 if offer.stopped else offer.disk_mib  # stopped disks have come before
    if why := objection(host, spec, copied_mib, offer.machine.processor, stopped=offer.stopped):
        return why
    if not (offer.overbook or offer.stopped) and (why := overload(host, offer.cpu_pct)):
        return why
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
    names = {spec.ve, *(disk.kept for disk in spec.disks)}
    if spec.id in span.migrating and offer.by_user:
        return admitted(agent, account.owner, names, {})
    amounts = of_vms([spec], (await sizes_of(agent, images_in([spec]))).__getitem__)
    return admitted(agent, account.owner, names, amounts)

"""Resolves names of VMs, VEs and hosts in a survey."""

from __future__ import annotations

import difflib
from collections.abc import Collection, Container, Iterable, Sequence
from math import inf

from msgspec.structs import replace

from lucos.actors.ports import RegistryReply
from lucos.common.errors import (
    AlreadyExists,
    InputError,
    OperationFailed,
    Refused,
    UnknownObject,
    Unreachable,
)
from lucos.environments.messages import Surveyed
from lucos.environments.records.ves import check_not_midway
from lucos.environments.sleepers import as_awake
from lucos.model import Instance, Node, Platform, VirtualEnvironment, VmSpec, VmState
from lucos.model.migration_cost import pool_obstacle, pool_shortage
from lucos.model.names import spelled
from lucos.model.rules.script import uses_names
from lucos.model.tags import has_tags
from lucos.model.vm.counted import DEVICE, count_text, has_devices
from lucos.model.vm.features import FENCING, lacked_feature
from lucos.model.vm.near import site_in
from lucos.model.vm.tuning import TUNING_HINTS
from lucos.resources.messages import VmView
from lucos.resources.ownership import HOSTS, read_note


def ve_of(name: str) -> str:
    """The VE in a VM's id: shop of shop.web1."""
    return name.partition(".")[0]


def instances_of(survey: Surveyed, ve: str = "") -> dict[str, Instance]:
    """The VMs that hosts have reported, by id: all, or those of one VE."""
    found = (instance for snapshot in survey.snapshots.values() for instance in snapshot.instances)
    return {instance.spec.id: instance for instance in found if ve in ("", instance.spec.ve)}


def views_of(survey: Surveyed) -> list[VmView]:
    return [view for snapshot in survey.snapshots.values() for view in snapshot.vms]


def locations(survey: Surveyed) -> dict[str, str]:
    """The host of each VM that a host has reported."""
    return {instance.spec.id: node for node, snap in survey.snapshots.items() for instance in snap.instances}


def switching_over(survey: Surveyed) -> dict[str, str]:
    """The migrating VMs that neither source nor destination reports, with their destinations."""
    incoming = {
        vm: node
        for node, host in survey.snapshots.items()
        for vm in host.incoming
        if vm not in (host.crossing_in or ())
    }
    where = locations(survey) if incoming else {}
    return {vm: node for vm, node in incoming.items() if vm not in where}


def left_behind(reply: RegistryReply | None, stopped: Container[str]) -> dict[str, tuple[str, str]]:
    """The VMs on hosts whose agents were stopped, with host and state, by the records of all hosts."""
    records = {HOSTS.name(record.key): record for record in reply.records} if reply else {}
    notes = {node: read_note(record.value) for node, record in records.items() if node in stopped}
    return {vm: (node, state) for node, note in notes.items() for vm, state in note.items()}


def hidden(survey: Surveyed, vm: str) -> str:
    """Why a VM that no host reports may still be running; "" if it cannot be."""
    node, state = survey.away.get(vm, ("", VmState.SLEEPING))
    if state != VmState.SLEEPING:
        return f"it runs on {node}, whose agent is stopped"
    return f"it may run on {' or '.join(survey.silent)}, which does not answer" if survey.silent else ""


def find_ve(survey: Surveyed, name: str) -> VirtualEnvironment | None:
    return next((ve for ve in survey.ves if ve.name == name), None)


def resolve_ve(survey: Surveyed, name: str) -> VirtualEnvironment:
    """As `find_ve`, but raises `UnknownObject`."""
    if ve := find_ve(survey, name):
        return ve
    if name in known_vms(survey):
        hint = f"this command takes a whole VE: {name.partition('.')[0]}; luc pause and luc stop take one VM"
        raise UnknownObject(f"{name} is a VM, not a VE", hint=hint)
    raise unknown("VE", name, (ve.name for ve in survey.ves))


def known_vms(survey: Surveyed) -> list[str]:
    recorded = [vm.id for ve in survey.ves for vm in ve.vms]
    return list(dict.fromkeys([*recorded, *locations(survey)]))


def resolve_vm(survey: Surveyed, name: str) -> str:
    """Resolve `name` to a VM's id. It may be an id, a unique short name, or a VE with only one VM.

    Raises `UnknownObject` with the nearest names.
    """
    ids = known_vms(survey)
    if name in ids:
        return name
    matches = [vm for vm in ids if vm.partition(".")[2] == name]
    members = [vm for vm in ids if ve_of(vm) == name]
    if len(found := matches or members) == 1:
        return found[0]
    if matches:
        raise UnknownObject(f"{name} is ambiguous: {', '.join(matches)}", hint="give the full name")
    raise unknown("VM", name, ids)


def resolve_target(survey: Surveyed, name: str, tags: Sequence[str] = ()) -> list[str]:
    """The VMs meant by `name`: those of the VE of that name, or one VM.

    A name that `tags` have selected means only a VE that still has them, and never a VM of another VE.
    """
    ve = find_ve(survey, name)
    if tags and not (ve and has_tags(ve.tags or (), tags)):
        raise UnknownObject(f"{name} has {'lost its tag' if ve else 'been deleted'} since it was selected")
    if ve is not None:
        if not ve.vms:
            check_not_midway(ve)
        return [vm.id for vm in ve.vms]
    try:
        return [resolve_vm(survey, name)]
    except UnknownObject:
        if any(vm.partition(".")[2] == name for vm in known_vms(survey)):
            raise  # the name is ambiguous
        raise unknown("VM or VE", name, [*known_vms(survey), *(ve.name for ve in survey.ves)]) from None


def unknown(what: str, name: str, known: Iterable[str]) -> UnknownObject:
    """Build the error for an unknown name, with similar names as the hint."""
    names = sorted(known)
    near = difflib.get_close_matches(name, names, n=3)
    hint = f"did you mean {' or '.join(near)}?" if near else f"there are: {', '.join(names[:8]) or 'none'}"
    return UnknownObject(f"no {what} is called {name}", hint=hint)


def check_seen(silent: Sequence[str], missing: Iterable[str]) -> None:
    """Raise `Refused` when one of the `missing` VMs may be on one of the hosts that do not answer."""
    if silent and (vm := min(missing, default="")):
        remove = " and ".join(f"luc host rm {node}" for node in silent)
        hint = f"wait until it is back; if it is off permanently: {remove}, then try again"
        raise Refused(f"{vm} may run on {' or '.join(silent)}, which does not answer", hint=hint)


def once_each(survey: Surveyed) -> Surveyed:
    """Move frozen copies of VMs that run on another host from the snapshots to `dropped`."""
    run = {view.instance.spec.id for view in views_of(survey) if not view.frozen}
    dropped = {
        node: frozenset(v.instance.spec.id for v in snapshot.vms if v.frozen) & run
        for node, snapshot in survey.snapshots.items()
    }
    snapshots = {
        node: replace(snapshot, vms=tuple(v for v in snapshot.vms if v.instance.spec.id not in dropped[node]))
        for node, snapshot in survey.snapshots.items()
    }
    return replace(survey, snapshots=snapshots, dropped=dropped)


def without(survey: Surveyed, vms: Container[str]) -> Surveyed:
    """The survey without these VMs. The violations of their hosts are cleared."""
    snapshots = dict(survey.snapshots)
    for node, snapshot in survey.snapshots.items():
        others = tuple(view for view in snapshot.vms if view.instance.spec.id not in vms)
        if len(others) < len(snapshot.vms):
            snapshots[node] = replace(snapshot, vms=others, violation="")
    return replace(survey, snapshots=snapshots)


def doing(survey: Surveyed, ve: str, *actions: str) -> list[str]:
    """The VMs of the VE on which one of these actions is in progress."""
    views = views_of(survey)
    return [view.instance.spec.id for view in views if view.instance.spec.ve == ve and view.doing in actions]


def host_of(survey: Surveyed, vm: str) -> str:
    """Raises `OperationFailed` when no host has reported the VM."""
    if node := locations(survey).get(vm):
        return node
    if (ve := find_ve(survey, ve_of(vm))) and vm in ve.off:
        raise OperationFailed(f"{vm} is stopped", hint=f"luc start {vm}")
    hint = "luc ps shows whether it runs, luc host ls its host"
    why = filter(None, (f"{vm} runs on no host that answers", hidden(survey, vm)))
    raise OperationFailed(": ".join(why), hint=hint)


def check_movable(vm: VmSpec) -> None:
    if vm.devices:
        hint = "luc host drain HOST --restart-vms shuts it down, and starts it on another host"
        raise Refused(has_devices(vm.id, "migrate live"), hint=hint)


def check_savable(survey: Surveyed, ve: str, action: str, hint: str) -> None:
    """Raise `Refused` if a VM of the VE runs with devices, so that its memory cannot be saved."""
    for vm, instance in instances_of(survey, ve).items():
        if instance.spec.devices:
            raise Refused(has_devices(vm, action), hint=hint)


def check_move(survey: Surveyed, vm: str, node: str) -> None:
    """Raise if the VM cannot migrate to `node` for a reason other than capacity."""
    if node in survey.silent:
        raise Unreachable(f"{node} does not answer", hint="luc host ls shows which hosts are alive")
    if node not in survey.snapshots:
        if node in survey.off:
            raise Refused(f"{node} is switched off", hint=f"luc host power on {node} wakes it")
        if any(member.node == node for member in survey.members):
            hint = "luc host ls shows which hosts are alive"
            raise UnknownObject(f"{node} is down, or has left the cluster", hint=hint)
        raise unknown("node", node, survey.snapshots)
    here, there = survey.snapshots[host_of(survey, vm)], survey.snapshots[node].node
    instance = next(each for each in here.instances if each.spec.id == vm)
    spec, own = instance.spec, here.node.platform
    check_movable(spec)
    if there is not here.node and (why := there.refusal(spec.ve)):
        hint = f"luc doctor on {node} says what to do" if there.closure else "luc rules show lists the rules"
        raise Refused(f"{vm} cannot move: {why}", hint="choose another host" if there.witness else hint)
    if why := there.platform.lacks(spec.cpu_model, spec.machine, own.processor, spec.lan_names, own.vendor):
        hint = f"a VM keeps its processor, machine and LAN until it is stopped: luc stop {vm}"
        raise Refused(f"{vm} cannot move to {node}, which lacks {why}", hint=hint)
    if there is not here.node and (why := pool_obstacle(instance, there)):
        for fault in (text for it in there.conditions or () for text in it.text.split("; ")):
            if fault.startswith(f"{why} "):
                raise Refused(
                    f"{vm} cannot move to {node}, where {fault}", hint=f"luc doctor on {node} says what to do"
                )
        raise Refused(f"{vm} cannot move to {node}, which lacks {why}", hint="luc pool ls shows the pools")
    if there is not here.node and (why := lacked_feature(there.platform, spec, moves=True)):
        hint = f"luc stop {vm}, then luc start {vm}, chooses a host that can run it"
        raise Refused(f"{vm} cannot move to {node}, whose hypervisor lacks {why}", hint=hint)


def check_placeable(survey: Surveyed, ve: VirtualEnvironment) -> None:
    """Raise for what no placement can fix, such as no VMs, taken names, unknown hosts or oversized VMs."""
    if not ve.vms:
        raise InputError(f"{ve.name} has no VM", hint="a VE needs at least one")
    other = spelled(ve.name, (known.name for known in survey.ves))
    if other not in ("", ve.name):
        raise AlreadyExists(f"a VE called {other} exists already", hint="choose another: names ignore case")
    where = locations(survey)
    for vm in ve.vms:
        if vm.adopted:
            raise InputError(
                f"{vm.id} is a VM of libvirt", hint=f"luc adopt {vm.adopted.name!r} takes it over"
            )
        if vm.id in where:
            hint = f"it is left from an earlier {ve.name}; luc kill {vm.id} ends it"
            raise AlreadyExists(f"a VM called {vm.id} runs on {where[vm.id]} already", hint=hint)
    survey = as_awake(survey)
    nodes = {name: snap.node for name, snap in survey.snapshots.items()}
    for rule in ve.constraints:
        # A cluster host set may include hosts that are down.
        for node in () if uses_names(rule) else rule.nodes:
            if node not in nodes and node not in (*survey.silent, *survey.off):
                raise unknown(f"host (in {rule})", node, nodes)
    check_sites(survey, () if ve.is_part else ve.vms)
    check_hardware(survey, ve)


def check_hardware(survey: Surveyed, ve: VirtualEnvironment) -> None:
    """Raise `Refused` if no host has a VM's LAN, processor, pool, devices or size."""
    survey = as_awake(survey)
    nodes = [snapshot.node for snapshot in survey.snapshots.values()]
    _check_platforms(ve, [node.platform for node in nodes])
    largest_mib = max((n.capacity.memory_mib for n in nodes), default=inf)
    for vm in ve.vms:
        check_pools(survey, vm)
        _check_counted(vm, nodes)
        if vm.plain_mib > largest_mib:
            text = (
                f"{vm.id} asks for {vm.memory_mib} MiB of memory; the largest host has {largest_mib:.0f} MiB"
            )
            raise Refused(text, hint="lower its memory_mib, or add a larger host")


def _check_counted(vm: VmSpec, nodes: Collection[Node]) -> None:
    for resource, count in vm.counted.items() if nodes else ():
        offers = [node.counted or {} for node in nodes]
        classes = sorted({it.removeprefix(DEVICE) for each in offers for it in each if it.startswith(DEVICE)})
        name = resource.removeprefix(DEVICE)
        hint = TUNING_HINTS.get(resource, "luc device ls lists the devices and their classes")
        if name != resource and name not in classes:
            hint = f"there are: {', '.join(classes)}; {hint}" if classes else hint
            raise Refused(f"{vm.id} asks for the device class {name}, which no host has", hint=hint)
        if count > (most := max(each.get(resource, 0) for each in offers)):
            has = f"more than {most}" if most else "any"
            raise Refused(f"{vm.id} asks for {count_text(count, resource)}, and no host has {has}", hint=hint)


def check_pools(survey: Surveyed, vm: VmSpec, running: Instance | None = None) -> None:
    """Raise `Refused` if no host has the VM's pools, or its own host cannot move its disks to them."""
    if not vm.pools:
        return
    nodes = [snapshot.node for snapshot in survey.snapshots.values()]
    if nodes and not survey.partial and all(node.lacked_pool(vm) for node in nodes):
        hint = "luc pool ls lists the pools, and luc pool add adds one"
        absent = [f"the pool {it}" for it in vm.pools if all(it not in (node.pools or ()) for node in nodes)]
        lacked = absent[:1] or sorted({node.lacked_pool(vm) for node in nodes})
        raise Refused(f"{vm.id} asks for {' with '.join(lacked)}, which no host has", hint=hint)
    if running and running.node:
        pool = vm.pool_of()
        moving_mib = {pool: running.disk_mib - (running.pool_mib or {}).get(pool, 0)}
        together = all(vm.pool_of(disk) == pool for disk in vm.disks)
        if why := pool_shortage(survey.snapshots[running.node].node, vm, moving_mib if together else {}):
            hint = f"luc pool ls shows the pools; luc migrate {vm.id} HOST moves the VM first"
            raise Refused(f"{vm.id} runs on {running.node}, which lacks {why}", hint=hint)


def check_fenceable(survey: Surveyed, vm: VmSpec, running: Instance | None) -> None:
    """Raise `Refused` if a VM is to get a lease on a host that could not stop it."""
    host = survey.snapshots.get(running.node or "") if running else None
    if host and lacked_feature(host.node.platform, vm) == FENCING:
        hint = f"luc stop {vm.ve}, so that it can start on a host with libvirt"
        raise Refused(f"{vm.id} needs {FENCING}, which the hypervisor of {host.node.name} lacks", hint=hint)


def check_sites(survey: Surveyed, vms: Iterable[VmSpec]) -> None:
    """Raise `UnknownObject` if a VM's `near` rule names a site without hosts."""
    named = {site: vm.id for vm in vms if (site := site_in(vm.near_to))}
    sites = {member.site.lower() for member in survey.members} - {""} if named else set()
    for site in sorted(named.keys() - sites):
        hint = unknown("site", site, sites).hint if sites else "set site in [agent] of a host's configuration"
        raise UnknownObject(f"{named[site]} is to be near the site {site}, which has no host", hint=hint)


def _check_platforms(ve: VirtualEnvironment, platforms: Sequence[Platform]) -> None:
    lans = {lan for each in platforms for lan in each.lans}
    for vm in ve.vms:
        if platforms and (absent := [lan for lan in vm.lan_names if lan not in lans]):
            hint = f"there are: {', '.join(sorted(lans))}" if lans else "luc lan add adds one"
            raise Refused(f"{vm.id} asks for the LAN {absent[0]}, which no host has", hint=hint)
        lacking = [why for each in platforms if (why := each.lacks(vm.cpu_model, vm.machine))]
        if platforms and len(lacking) == len(platforms):
            known = ", ".join(sorted({model for each in platforms for model in each.cpu_models}))
            raise Refused(f"{vm.id} asks for {lacking[0]}, which no host has", hint=f"there are: {known}")
        if platforms and all(lacked_feature(each, vm) for each in platforms):
            text = f"{vm.id} needs {lacked_feature(platforms[0], vm)}, and no host's hypervisor can run it"
            raise Refused(text, hint="change its VE file, or add a host with libvirt")

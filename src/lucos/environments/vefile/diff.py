"""Compares a VE file with the recorded and the running VE, and refuses impossible changes."""

from __future__ import annotations

from collections.abc import Collection, Container, Iterator, Mapping

import msgspec
from msgspec.structs import asdict, replace

from lucos.common.errors import Refused, UnknownObject
from lucos.common.plain import counted
from lucos.common.texts import cleaned
from lucos.environments.backups.schedules import schedule_in
from lucos.environments.machine_state import cold
from lucos.environments.messages import Surveyed
from lucos.environments.name_lookup import (
    check_fenceable,
    check_pools,
    check_seen,
    check_sites,
    find_ve,
    instances_of,
    locations,
)
from lucos.environments.records.disk_claims import check_usable
from lucos.environments.vefile.new_image import image_change, reimaged_vms
from lucos.environments.vefile.pending import (
    MAY_BE_PENDING,
    live_spec,
    pending_changes,
    why_no_hotplug,
    why_not_live,
)
from lucos.environments.vefile.spec_diff import Settings, allowed, changes_between, digest_of, spec_changes
from lucos.model import Constraint, DataDisk, Instance, Platform, VeState, VirtualEnvironment, VmSpec, VmState
from lucos.model.caveats import Caveat
from lucos.model.rules.script import WITH_NAMES, uses_names
from lucos.model.ve.allow_rules import callers
from lucos.model.ve.changes import Change, NeedsStop, When
from lucos.model.ve.network import port_name
from lucos.model.vm.fields import VM_FIELDS, Changes

# The fields of a VE that are state, or that plans show in another form.
_UNLISTED = {
    *("name", "state", "settled", "life", "restored", "sleep", "owner", "sites", "span"),
    *("off", "stopping", "deleting", "leaving", "rebooting", "renaming", "booted_mib", "boot_swaps"),
    *("vms", "constraints", "source", "reliability", "network", "publish", "publish_udp"),
}
# The fields of a VM that its host need not know.
_ONLY_RECORDED = ("cloud_init", "near", "waits_for_host", "notes", "protected", "overflow")


class Difference(msgspec.Struct, frozen=True):
    """How a VE file differs from the VE. `before` has the specs that hosts report, by id.

    `added` VMs boot, and `off` VMs stay stopped. `live` has the new specs for the hosts, and `workloads` the
    new workloads of running VMs. `pending` has the changes that were pending before, and stay so.
    `reimaged` VMs get new boot disks. They shut down first, so the other fields treat them as not running.
    """

    before: dict[str, VmSpec]
    added: tuple[str, ...]
    removed: tuple[str, ...]
    kept: tuple[str, ...]
    off: tuple[str, ...]
    rules_added: tuple[Constraint, ...]
    rules_removed: tuple[Constraint, ...]
    live: dict[str, VmSpec]
    workloads: dict[str, str]
    changes: tuple[Change, ...]
    pending: tuple[Change, ...]
    reimaged: tuple[str, ...]


def difference(
    survey: Surveyed,
    ve: VirtualEnvironment,
    disks: Mapping[str, DataDisk] = {},
    *,
    keep_stopped: bool = False,
    reimage: Collection[str] = (),
) -> Difference:
    """Compare `ve` with the survey and the recorded data `disks`. Raises `Refused`."""
    present, where = instances_of(survey, ve.name), locations(survey)
    record = find_ve(survey, ve.name) or VirtualEnvironment(ve.name, ())
    reimaged = reimaged_vms(record, ve, present, reimage)
    here = {vm: instance for vm, instance in present.items() if vm not in reimaged}
    before = {vm: instance.spec for vm, instance in here.items()}
    wanted = {vm.id: vm for vm in ve.vms}
    recorded = before | {vm.id: cold(vm) for vm in record.vms}
    stopped = {*record.off} - present.keys()
    check_seen(survey.silent, recorded.keys() - present.keys() - stopped)
    known = {vm.near for vm in record.vms}
    check_sites(survey, (vm for vm in ve.vms if vm.near not in known and not ve.is_part))
    check_sizes(record, ve, {*here, *reimaged})
    for spec in (vm for vm in ve.vms if vm.id not in recorded or vm.pools != recorded[vm.id].pools):
        check_pools(survey, spec, here.get(spec.id))
    for spec in ve.vms:
        check_fenceable(survey, spec, here.get(spec.id))
    off = stopped if keep_stopped else set()
    if record.state in (VeState.SLEEPING, VeState.PAUSED):
        off = off.union(reimaged)
    if keep_stopped:
        _check_states(record, {*here, *stopped, *reimaged} | (recorded.keys() - wanted.keys()))
    rules_added, rules_removed = _rules(record, before, ve)
    changes = [*_of_ve(record, ve)]
    changes += [Change(ve.name, "rule", "", str(rule)) for rule in rules_added]
    changes += [Change(ve.name, "rule", str(rule), "") for rule in rules_removed]
    changes += [_removal(spec) for vm, spec in recorded.items() if vm not in wanted]
    live: dict[str, VmSpec] = {}
    pending: list[Change] = []
    for vm, spec in wanted.items():
        if vm not in recorded:
            changes.append(Change(vm, "vm", "", _summary(spec)))
        elif vm not in present and vm not in off:
            changes.append(Change(vm, "state", "stopped" if vm in stopped else "lost", "running"))
        edits = _edits(recorded.get(vm) or replace(spec, disks=()), spec, disks)
        if vm in reimaged:
            changes.append(image_change(recorded[vm], spec, present.get(vm), starts=vm not in off))
            changes += [_on_new_disk(change) for key, (_, change) in edits.items() if key != "image"]
        elif vm in here:
            platform = survey.snapshots[where[vm]].node.platform
            _check_running(here[vm], recorded[vm], spec, platform)
            live[vm] = live_spec(here[vm], spec, platform)
            changes += _of_running(here[vm], recorded[vm], spec, platform, edits)
            pending += [each for each in pending_changes(live[vm], spec) if each.field not in edits]
        else:
            changes += [change for _, change in edits.values()]
    if not (changes or ve.is_part) and cleaned(ve.source) not in ("", cleaned(record.source)):
        texts = digest_of(record.source), digest_of(ve.source)
        changes.append(Change(ve.name, "file", *texts, note="no setting changes"))
    return Difference(
        before,
        tuple(vm for vm in wanted if vm not in here and vm not in off),
        tuple(vm for vm in here if vm not in wanted),
        tuple(live),
        tuple(vm for vm in wanted if vm in off),
        rules_added,
        rules_removed,
        live,
        {vm: wanted[vm].workload for vm in live if wanted[vm].workload != recorded[vm].workload},
        tuple(changes),
        tuple(pending),
        reimaged,
    )


def _on_new_disk(change: Change) -> Change:
    return replace(change, when=When.NOW, irreversible=change.irreversible and change.field != "disk_gib")


def _check_states(record: VirtualEnvironment, accounted: Container[str]) -> None:
    for vm in record.stopping:
        raise Refused(f"{vm} is being stopped", hint="try again when luc ps -a shows it as stopped")
    for vm in (each.id for each in record.vms if not each.leased and each.id not in accounted):
        raise Refused(
            f"{vm} neither runs nor is stopped", hint=f"luc start {vm} or luc stop {vm}, then try again"
        )


def _rules(
    record: VirtualEnvironment, before: Mapping[str, VmSpec], ve: VirtualEnvironment
) -> tuple[tuple[Constraint, ...], tuple[Constraint, ...]]:
    """The added and the removed rules. Moving a rule within the file is not a change."""
    old = dict.fromkeys((*record.constraints, *(rule for vm in before.values() for rule in vm.constraints)))
    had, asked = {*map(_unlabelled, old)}, {*map(_unlabelled, ve.constraints)}
    return (
        tuple(rule for rule in dict.fromkeys(ve.constraints) if _unlabelled(rule) not in had),
        tuple(rule for rule in old if _unlabelled(rule) not in asked),
    )


def _of_ve(record: VirtualEnvironment, ve: VirtualEnvironment) -> Iterator[Change]:
    ve = replace(ve, tags=record.tags) if ve.tags is None else ve
    for change in changes_between(ve.name, _settings(record), _settings(ve)):
        if change.field == "network" and not change.new:
            yield replace(change, irreversible=True, note="a later network may have other addresses")
        else:
            yield change
    old, new = (each.network.allow if each.network else {} for each in (record, ve))
    for vm in sorted(old.keys() | new.keys()):
        before, after = old.get(vm, old.get("")), new.get(vm, new.get(""))
        values = ({"allow": allowed(rules.get(vm))} for rules in (old, new))
        for change in changes_between(vm or ve.name, *values):
            yield _with_lockout(change, before, after) if record.network else change


def _with_lockout(change: Change, old: tuple[str, ...] | None, new: tuple[str, ...] | None) -> Change:
    had, has = callers(old, "tcp", 22), callers(new, "tcp", 22)
    if has is not None and (had is None or {*had} - {*has}):
        note = "this blocks ssh from some or all clients, and every port without a rule"
    elif new is not None and not (old and new) and old != ():
        note = "this blocks every port without a rule"
    else:
        return change
    return replace(change, note=note, caveat=Caveat.LOCKOUT)


def _settings(ve: VirtualEnvironment) -> Settings:
    return {
        **asdict(ve.reliability),
        **{field: value for field, value in asdict(ve).items() if field not in _UNLISTED},
        "backup": schedule_in(ve.source),
        "network": ve.network
        and (ve.network.subnet or "a new subnet") + (" with uplink" if ve.network.uplink else ""),
        **{f"publish {port_name(each.port, each.protocol, each.address)}": each for each in ve.published},
    }


def _summary(vm: VmSpec) -> str:
    disk = ("a fresh disk" if vm.fresh else "a disk") + (f" of {vm.disk_gib} GiB" if vm.disk_gib else "")
    return f"{counted(vm.cpu, 'CPU')}, {vm.memory_mib} MiB, {disk}{vm.image and f' from {vm.image}'}"


def _removal(vm: VmSpec) -> Change:
    note = "its disk is deleted" if vm.fresh else "its disk becomes an image"
    if vm.disks:
        note += f"; data disks are detached and stay: {', '.join(disk.name for disk in vm.disks)}"
    return Change(vm.id, "vm", _summary(vm), "", irreversible=True, note=note)


def _edits(old: VmSpec, new: VmSpec, disks: Mapping[str, DataDisk]) -> dict[str, tuple[str, Change]]:
    """What changes in a VM's record, as `spec_changes` returns it."""
    disks = {d.name: disks.get(d.name, d) for d in old.disks} | {
        d.name: disks[d.name] for d in new.disks if d.name in disks
    }
    for disk in (disk for disk in new.disks if disk.name in disks):
        check_usable(disks[disk.name], disk)
    old = replace(old, disks=tuple(replace(disks[disk.name], pool=disk.pool) for disk in old.disks))
    sized = tuple(d if d.size_gib else replace(disks.get(d.name, d), pool=d.pool) for d in new.disks)
    new = replace(new, uuid=new.uuid or old.uuid, disks=sized)

    def marked(field: str, change: Change) -> Change:
        if change.field.startswith("disk "):
            return _of_data_disk(change, disks, new)
        if field == "lan_allow" and old.lan_names:
            return _with_lockout(change, old.lan_allow, new.lan_allow)
        if field == "disk_gib":
            return replace(change, irreversible=new.disk_gib > old.disk_gib and not new.fresh)
        if field == "fresh" and new.fresh:
            return replace(change, irreversible=True, note="the VM loses the data on its disk")
        return replace(change, when=When.FIRST_BOOT) if VM_FIELDS[field] is Changes.FIRST_START else change

    return {key: (field, marked(field, change)) for key, (field, change) in spec_changes(old, new).items()}


def _of_data_disk(change: Change, disks: Mapping[str, DataDisk], vm: VmSpec) -> Change:
    disk = next((disk for disk in vm.disks if change.field == f"disk {disk.name}"), None)
    if disk is None:
        return replace(change, note="the disk is detached, and keeps its data")
    if disk.name not in disks:
        if not (disk.size_gib or disk.image or change.old):
            hint = "luc disk ls lists all disks; a new disk needs a size"
            raise UnknownObject(f"there is no disk {disk.name}", hint=hint)
        return replace(change, note=f"a new disk from {disk.image}" if disk.image else "a new, empty disk")
    had_gib = disks[disk.name].size_gib
    size = f" of {had_gib} GiB" if had_gib else ""
    note = "" if change.old else f"the existing disk{size} is attached"
    return replace(change, irreversible=disk.size_gib > had_gib, note=note)


def _of_running(
    running: Instance,
    recorded: VmSpec,
    wanted: VmSpec,
    platform: Platform,
    edits: Mapping[str, tuple[str, Change]],
) -> Iterator[Change]:
    """The `edits` with their times, and the pending changes that the host can apply by now."""
    live = live_spec(running, wanted, platform)
    earlier, now, later = (
        {change.field: change for change in pending_changes(*specs)}
        for specs in ((running.spec, recorded), (running.spec, wanted), (live, wanted))
    )
    for key, (field, change) in edits.items():
        note, when = "", change.when
        if key in later:
            note, when = why_not_live(field, running, wanted, platform), When.REBOOT
            if field == "cdroms" and any(running.spec.cdroms):
                note = "the CDs are ejected now"
        elif key in earlier and key not in now:
            note = "cancels the pending change"
        elif key.startswith("pool"):
            note = "data moves in the background; luc pool ls shows it"
        elif field in ("hardware", "cpu_model") and not change.new:
            note, when = "the VM keeps this hardware until luc stop and luc start", When.REBOOT
            change = replace(change, caveat=Caveat.UNTIL_STOP)
        elif field in ("lan", "cards", "interface") and change.new and running.spec.cloud_init:
            note = "without qemu-guest-agent, the guest gets new addresses at its next reboot"
        runs_with = f"the VM runs with {now[key].old or 'none'}" if key in earlier and key in now else ""
        yield replace(change, when=when, note="; ".join(filter(None, (change.note, runs_with, note))))
    for key in (key for key in now if key not in edits and key not in later):
        grows = key.startswith(("disk_gib", "disk ")) and bool(now[key].old and now[key].new)
        yield replace(now[key], when=When.NOW, irreversible=grows)


def check_sizes(known: VirtualEnvironment, ve: VirtualEnvironment, exempt: Container[str] = ()) -> None:
    """Raise `Refused` if the file shrinks a kept disk."""
    wanted = {vm.id: vm for vm in ve.vms}
    for vm in known.vms:
        if vm.id in wanted and vm.id not in exempt:
            _same_size(vm, wanted[vm.id])


def _same_size(old: VmSpec, new: VmSpec) -> None:
    if 0 < new.disk_gib < old.disk_gib and not new.fresh:
        raise Refused(
            f"{old.id} has a disk of {old.disk_gib} GiB, and the file says {new.disk_gib}: disks only grow",
            hint=f"give {old.disk_gib} GiB or more; for a smaller disk, copy the data to a new VM",
        )


def _check_running(running: Instance, recorded: VmSpec, new: VmSpec, platform: Platform) -> None:
    """Refuse the changes that can neither be applied now nor be pending."""
    old, vm = running.spec, new.id
    _same_size(old, new)
    if old.fresh and not new.fresh:
        hint = f"luc stop {vm} deletes its disk, and luc apply then starts it with one that is kept"
        raise Refused(f'{vm} runs with disk "fresh", and the file says "kept"', hint=hint)
    if new.fresh and not old.fresh:
        raise Refused(f'{vm} runs with disk "kept", and the file says "fresh"', hint=f"luc stop {vm} first")
    # A pending detachment would let another VM claim the disk.
    detached = {disk.name for disk in old.disks} - {disk.name for disk in new.disks}
    if detached and (why := why_not_live("disks", running, new, platform)):
        raise NeedsStop(f"{vm} cannot release the disk {min(detached)}: {why}", hint=f"luc stop {vm} first")
    needs_guest = {
        "CDs": old.cdroms and recorded.cdroms != new.cdroms,
        "workload": recorded.workload != new.workload and running.state is not VmState.RUNNING,
    }
    if running.state is VmState.SLEEPING:
        needs_guest |= _fixed_in_saved_memory(recorded, new)
    if why := why_no_hotplug(running, platform):
        for what in (what for what, asked in needs_guest.items() if asked):
            verb = "stop" if running.state is VmState.RUNNING else "resume"
            raise NeedsStop(f"the {what} of {vm} cannot change: {why}", hint=f"luc {verb} {new.ve} first")


def _fixed_in_saved_memory(old: VmSpec, new: VmSpec) -> dict[str, bool]:
    """Whether each setting differs that a host reads from the saved memory, and that must not lag."""
    free = (*MAY_BE_PENDING, *_ONLY_RECORDED)
    return {
        "firewall rules": bool(
            old.interface and new.interface and old.interface.allow != new.interface.allow
        ),
        "NIC filters": old.with_grants_of(new) != old,
        "placement rules": {*map(_unlabelled, old.constraints)} != {*map(_unlabelled, new.constraints)},
        "restart settings": (old.leased, old.heartbeat_s) != (new.leased, new.heartbeat_s),
        "data disks": {disk.name for disk in old.disks} != {disk.name for disk in new.disks},
        **{f"setting {key}": field not in free for key, (field, _) in spec_changes(old, new).items()},
    }


def _unlabelled(rule: Constraint) -> Constraint:
    """The rule without what depends on its spelling."""
    rule = replace(rule, vms=tuple(sorted(rule.vms)), nodes=tuple(sorted(rule.nodes)))
    return replace(rule, label=WITH_NAMES if uses_names(rule) else "")

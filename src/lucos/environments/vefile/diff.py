"""Compares a VE file with the running VE, and refuses changes that need a restart."""

from __future__ import annotations

from collections.abc import Container, Iterator

import msgspec
from msgspec.structs import replace

from lucos.backups.environments.schedules import schedule_in
from lucos.common.errors import Refused
from lucos.environments.durability import may_roll_back
from lucos.environments.messages import Surveyed
from lucos.environments.name_lookup import check_seen, check_sites, find_ve, instances_of
from lucos.model import Constraint, Reliability, VirtualEnvironment, VmSpec
from lucos.model.rules.script import WITH_NAMES, uses_names
from lucos.model.vm.durability import REPLICATED
from lucos.model.vm.fields import VM_FIELDS, Changes
from lucos.model.vm.limits import MEMORY_STEP_MIB


class Difference(msgspec.Struct, frozen=True):
    """How a VE file differs from the running VE. `before` has the VE's existing VMs, by id.

    `workloads` has the new workloads of running VMs. `settings` describes the other changes in words.
    """

    before: dict[str, VmSpec]
    added: tuple[str, ...]
    removed: tuple[str, ...]
    kept: tuple[str, ...]
    rules_added: tuple[Constraint, ...]
    rules_removed: tuple[Constraint, ...]
    workloads: dict[str, str]
    settings: tuple[str, ...]


def difference(survey: Surveyed, ve: VirtualEnvironment) -> Difference:
    """Compare `ve` with the survey. Raises `Refused` for changes that need a VM's restart."""
    before = {vm: instance.spec for vm, instance in instances_of(survey, ve.name).items()}
    wanted = {vm.id: vm for vm in ve.vms}
    record = find_ve(survey, ve.name)
    recorded = {vm.id for vm in record.vms} if record else set()
    off = set(record.off) if record else set()
    check_seen(survey.silent, recorded - before.keys() - off)
    known = {vm.near for vm in record.vms} if record else set()
    check_sites(survey, (vm for vm in ve.vms if vm.near not in known and not ve.is_part))
    emulating = (host for host in survey.snapshots.values() if host.node.platform.accel == "tcg")
    emulated = {instance.spec.id for host in emulating for instance in host.instances}
    for vm in sorted(wanted.keys() & before.keys()):
        _same_machine(before[vm], wanted[vm], vm in emulated)
    if record:
        check_disks(record, ve, before)
    old = dict.fromkeys(record.constraints if record else ())
    old |= dict.fromkeys(rule for spec in before.values() for rule in spec.constraints)
    new = dict.fromkeys(ve.constraints)
    recorded_vms = {vm.id: vm for vm in record.vms} if record else {}
    kept = {
        vm: (_as_it_runs(recorded_vms[vm], before[vm]), wanted[vm])
        for vm in wanted
        if vm in before and vm in recorded_vms
    }
    workloads = {vm: now.workload for vm, (was, now) in kept.items() if was.workload != now.workload}
    # Ignore labels: moving a rule within the file is not a change.
    had = {_unlabelled(rule) for rule in old}
    asked = {_unlabelled(rule) for rule in new}
    return Difference(
        before,
        tuple(vm for vm in wanted if vm not in before),
        tuple(vm for vm in before if vm not in wanted),
        tuple(vm for vm in wanted if vm in before),
        tuple(rule for rule in new if _unlabelled(rule) not in had),
        tuple(rule for rule in old if _unlabelled(rule) not in asked),
        workloads,
        (*_settings(record, ve, kept), *_of_stopped(record, wanted, before)) if record else (),
    )


def _as_it_runs(recorded: VmSpec, running: VmSpec) -> VmSpec:
    """The recorded spec with the VM's actual size and limits, which differ after a failed change."""
    return replace(recorded, cpu=running.cpu, memory_mib=running.memory_mib, limits=running.limits)


def check_disks(known: VirtualEnvironment, ve: VirtualEnvironment, running: Container[str] = ()) -> None:
    """Raise `Refused` if the file shrinks a disk, or changes the image of a stopped VM's kept disk."""
    wanted = {vm.id: vm for vm in ve.vms}
    for vm in known.vms:
        if vm.id in wanted:
            _same_size(vm, wanted[vm.id])
        if vm.id in running or vm.id not in wanted or vm.fresh or wanted[vm.id].fresh:
            continue
        if wanted[vm.id].image not in (vm.image, vm.id):
            raise Refused(
                f"{vm.id} has a disk, which began with {vm.image or 'no image'}; "
                f"the file says {wanted[vm.id].image or 'no image'}",
                hint=f"luc rm {vm.id} deletes it, and luc apply then starts from the other image",
            )


def _settings(
    record: VirtualEnvironment, ve: VirtualEnvironment, kept: dict[str, tuple[VmSpec, VmSpec]]
) -> list[str]:
    changed = [
        f"{field}: {_format(was)} -> {_format(now)}"
        for field in Reliability.__struct_fields__
        if (was := getattr(record.reliability, field)) != (now := getattr(ve.reliability, field))
    ]
    if ve.tags is not None and ve.tags != (record.tags or ()):
        changed.append(f"tags: {_format(record.tags or ())} -> {_format(ve.tags)}")
    if (backup := schedule_in(ve.source)) != (had := schedule_in(record.source)):
        changed.append(f"backup: {had or 'none'} -> {backup or 'none'}")
    if ve.after != record.after:
        changed.append(f"after: {_format(record.after)} -> {_format(ve.after)}")
    changed += [f"unpublished: {entry}" for entry in record.published if entry not in ve.published]
    changed += [f"published: {entry}" for entry in ve.published if entry not in record.published]
    if record.network and ve.network:
        was_allowed, allowed = record.network.allow, ve.network.allow
        for vm in sorted(was_allowed.keys() | allowed.keys()):
            if was_allowed.get(vm) != allowed.get(vm):
                changed.append(f"who may reach {vm or 'its VMs'}: {_who(allowed.get(vm))}")
    for vm, (was, now) in kept.items():
        for field, when in VM_FIELDS.items():
            if getattr(was, field) == getattr(now, field):
                continue
            if field == "other_site":
                changed.append(
                    f"replica of {vm}: {'near -> other-site' if now.other_site else 'other-site -> near'}"
                )
            elif field == "waits_for_host":
                if now.durability != REPLICATED:  # a replica leaves nothing to choose
                    then = "may restart with older data" if may_roll_back(ve, now) else "waits for it"
                    changed.append(f"if its host is lost, {vm} {then}")
            elif when in (Changes.LIVE, Changes.GROWS):
                changed.append(
                    f"{field} of {vm}: {_format(getattr(was, field))} -> {_format(getattr(now, field))}"
                )
            elif when is Changes.FIRST_START:
                changed.append(f"{field} of {vm}: it reads that only when it first starts")
        changed += _data_disks(was, now)
        if was.lan_allow != now.lan_allow:
            changed.append(f"who may reach {vm} on LANs: {_who(now.lan_allow)}")
    return changed


def _of_stopped(
    record: VirtualEnvironment, wanted: dict[str, VmSpec], running: Container[str]
) -> Iterator[str]:
    """What the file does to stopped VMs. No step of the plan shows it."""
    off = set(record.off)
    for vm in record.vms:
        if vm.id not in off or vm.id in running:
            continue
        if vm.id in wanted:
            yield from _data_disks(vm, wanted[vm.id])
        else:
            yield f"{vm.id} is stopped, and the file no longer has it"


def _who(allow: tuple[str, ...] | None) -> str:
    return "as without rules" if allow is None else ", ".join(allow) or "nobody"


def _data_disks(was: VmSpec, now: VmSpec) -> list[str]:
    had, wants = ({disk.name: disk.size_gib for disk in vm.disks} for vm in (was, now))
    changed = [f"disk {name} of {now.id}: attached" for name in wants if name not in had]
    changed += [f"disk {name} of {now.id}: detached" for name in had if name not in wants]
    began = {disk.name: disk.image for disk in was.disks}
    for disk in now.disks:
        if disk.image not in ("", began.get(disk.name, disk.image)):
            changed.append(f"disk {disk.name} of {now.id}: must have begun with {disk.image}")
    larger = [name for name in wants if wants[name] > had.get(name, wants[name])]
    return changed + [f"disk {name} of {now.id}: {had[name]} -> {wants[name]} GiB" for name in larger]


def _format(value: object) -> str:
    """Format a value as in a VE file."""
    if value is msgspec.UNSET:
        return "none"
    if isinstance(value, tuple):
        return msgspec.json.encode(value).decode()
    if isinstance(value, bool):
        return str(value).lower()
    return f"{value:g}" if isinstance(value, float) else str(value)


def _same_size(old: VmSpec, new: VmSpec) -> None:
    if 0 < new.disk_gib < old.disk_gib and not new.fresh:
        raise Refused(
            f"{old.id} has a disk of {old.disk_gib} GiB, and the file says {new.disk_gib}: disks only grow",
            hint=f"luc rm {old.id} deletes it, and luc apply then creates a new disk",
        )


def _set_at_start(old: VmSpec, new: VmSpec) -> Iterator[tuple[str, object, object]]:
    """The settings that only a restart can change: field, current value, wanted value."""
    if old.links != new.links:
        yield "the NICs", _nics(old), _nics(new)
    if old.interface and new.interface:
        yield "mac", old.interface.card_mac, new.interface.card_mac
    for field, when in VM_FIELDS.items():
        if when is Changes.RESTART and field != "hardware" and getattr(new, field):
            yield field, getattr(old, field), getattr(new, field)
    for field, wanted in new.hardware.chosen().items():
        yield field, getattr(old.hardware.settled(), field), wanted
    # Images never set network boot. A guest that kept it could be reinstalled when it reboots.
    if old.hardware.boots_from_network and old.lan_names and not new.hardware.network_boot:
        yield "network_boot", old.hardware.network_boot, "never"
    if old.hardware.settled().disk_bus == "sata":
        had, wants = (tuple(sorted(disk.name for disk in vm.disks)) for vm in (old, new))
        yield "the SATA disks", had, wants
    if new.cdroms and not old.cdroms:
        yield "no", "CD drive", "cdrom"


def _nics(vm: VmSpec) -> str:
    return f"[{', '.join(f'{link} {link.mac}'.strip() for link in vm.links)}]"


def _check_growth(old: VmSpec, new: VmSpec, emulated: bool, again: str) -> None:
    for field, maximum, step in (("cpu", "cpu_max", 1), ("memory_mib", "memory_max_mib", MEMORY_STEP_MIB)):
        was, wanted, most = getattr(old, field), getattr(new, field), getattr(old, maximum)
        if wanted == was:
            continue
        if wanted < was:
            why = "a running VM cannot shrink"
        elif field == "cpu" and emulated:
            why = "without KVM, a running VM gets no more CPUs"
        elif wanted > most:
            why = f"it started with {maximum} {most}" if most else f"a VM with {maximum} grows while it runs"
        elif (wanted - was) % step:
            why = f"a running VM grows in steps of {step} MiB"
        else:
            continue
        raise Refused(f"{old.id} runs with {field} {was}, and the file says {wanted}", hint=f"{again}; {why}")


def _same_machine(old: VmSpec, new: VmSpec, emulated: bool) -> None:
    _same_size(old, new)
    if old.fresh and not new.fresh:
        hint = f"luc stop {old.id} deletes its disk, and luc apply then starts it with one that is kept"
        raise Refused(f'{old.id} runs with disk "fresh", and the file says "kept"', hint=hint)
    again = f"luc stop {old.id} and luc apply start it again with its disk"
    _check_growth(old, new, emulated, again)
    for field, was, wanted in _set_at_start(old, new):
        if was != wanted:
            delete = (
                f"luc rm {old.id} deletes it with its disk, and luc apply then starts from the other image"
            )
            raise Refused(
                f"{old.id} runs with {field} {_format(was)}, and the file says {_format(wanted)}",
                hint=delete if field == "image" else again,
            )


def _unlabelled(rule: Constraint) -> Constraint:
    return replace(rule, label=WITH_NAMES if uses_names(rule) else "")

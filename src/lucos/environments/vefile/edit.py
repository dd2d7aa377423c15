"""Applies typed edits to a VE's stored file, and to its record."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple, TypeVar

import msgspec
from msgspec import UNSET
from msgspec.structs import replace

from lucos.common.errors import InputError, Refused, UnknownObject
from lucos.common.plain import counted, listed
from lucos.common.toml_editor import Data
from lucos.common.units import size_mib, without_unit
from lucos.environments.backups.schedules import schedule_in
from lucos.environments.machine_state import cold
from lucos.environments.vefile.recorded import NIC_KEYS, current_text, plain, rules_of, staying
from lucos.environments.vefile.text import VeText, names_in, put, put_changes, short
from lucos.model import VirtualEnvironment, VmSpec
from lucos.model.ve.edits import DiskEdit, Edits, NicEdit, PortEdit, VeSettings, VmSettings
from lucos.model.ve.network import port_name
from lucos.model.vm.fields import WITH_OPTION

S = TypeVar("S", bound=msgspec.Struct)
_STATE = ("state", "settled", "leaving", "life", "restored", "sleep", "off", "stopping", "deleting", "span")
_UNDER_WAY = ("rebooting", "renaming", "booted_mib", "boot_swaps")


class Draft(NamedTuple):
    """`ve` is the VE to apply. `before` and `after` are what its file says."""

    ve: VirtualEnvironment
    before: VirtualEnvironment
    after: VirtualEnvironment


def settings_of(ve: VirtualEnvironment, vms: Sequence[VmSpec], revision: str) -> VeSettings:
    rows = (
        VmSettings(
            *(vm.id, vm.cpu, vm.memory_mib, vm.disk_gib, vm.disks, vm.links),
            ports=tuple(entry for entry in ve.published if vm.id in entry.vms),
            allow=rules_of(ve, vm),
            notes=vm.notes or "",
            protected=bool(vm.protected),
            pool=vm.pool_of(),
            devices=dict(vm.devices or ()) or UNSET,
            image=vm.image,
            **{key: value for key, row in WITH_OPTION.items() if (value := row.value_in(vm))},
        )
        for vm in vms
    )
    backup = schedule_in(ve.source)
    return VeSettings(ve.name, revision, tuple(rows), ve.reliability.restart, backup, bool(ve.network))


def edited(record: VirtualEnvironment, vms: Sequence[VmSpec], edits: Edits) -> Draft:
    """Edit these VMs. Only the file's differences reach the record, which keeps all that no file can say."""
    for vm in vms:
        if vm.adopted:
            hint = "change it with virsh; or luc release and luc import make it an ordinary VM"
            raise Refused(f"{vm.id} was adopted from libvirt, which keeps its settings", hint=hint)
    text = VeText(current_text(record))
    before = replace(text.parsed(), source=record.source)
    _edit_vms(text, record, vms, edits)
    for disk in edits.disks:
        _edit_disk(text, vms, disk)
    for port in edits.ports:
        _edit_port(text, before, vms, port)
    if edits.restart is not UNSET:
        text.data.setdefault("reliability", {})["restart"] = edits.restart.value
    if edits.backup is not UNSET:
        put_changes(text.data, {"backup": plain(schedule_in(record.source))}, {"backup": plain(edits.backup)})
    after = replace(text.parsed(), source=text.text)
    old, new = ({vm.id: vm for vm in each.vms} for each in (before, after))
    specs = (_merged_vm(vm, old[vm.id], new[vm.id], edits.nics) for vm in staying(record))
    blank = VirtualEnvironment(record.name, ())
    state = {field: getattr(blank, field) for field in (*_STATE, *_UNDER_WAY)}
    state["sites"] = record.sites_in_file
    return Draft(replace(_merged(record, before, after), vms=tuple(specs), **state), before, after)


def _merged(record: S, before: S, after: S) -> S:
    changed = {}
    for field in record.__struct_fields__:
        values = _, old, new = [getattr(each, field) for each in (record, before, after)]
        if old != new:
            changed[field] = _merged(*values) if all(isinstance(v, msgspec.Struct) for v in values) else new
    return replace(record, **changed)


def _merged_vm(record: VmSpec, before: VmSpec, after: VmSpec, nics: Sequence[NicEdit]) -> VmSpec:
    vm = _merged(cold(record), before, after)
    if before.unset != after.unset:
        vm = replace(vm, memory_mib=after.memory_mib)
    if before.waits_for_host != after.waits_for_host:
        vm = replace(vm, durability=after.durability)
    if (before.lan, before.cards) != (after.lan, after.cards):
        removed = {nic.number for nic in nics if nic.remove}
        macs = [link.mac for number, link in enumerate(record.links, 1) if number not in removed]
        links = [replace(it, mac=it.mac or "".join(macs[n : n + 1])) for n, it in enumerate(after.links)]
        vm = replace(vm, lan=links.pop(0) if after.lan else None, cards=tuple(links))
    serials = {disk.name: disk.serial for disk in record.disks}
    return replace(vm, disks=tuple(replace(disk, serial=serials.get(disk.name, "")) for disk in vm.disks))


def _edit_vms(text: VeText, ve: VirtualEnvironment, vms: Sequence[VmSpec], edits: Edits) -> None:
    if replace(edits, disks=(), ports=(), restart=UNSET, backup=UNSET, reimage=False) == Edits():
        return
    specs, given = {short(vm.id): vm for vm in vms}, plain(edits)
    options = {key: given[key] or None for key in WITH_OPTION if key in given}
    for key, value in options.items():
        if value is None and key in text.data["ve"]:  # a [[vm]] cannot turn off what [ve] sets
            shared = text.data["ve"].pop(key)
            for table in text.data["vm"]:
                table.setdefault(key, shared)
    for table in text.tables_of(specs):
        put(table, options)
        vm = specs[names_in(table)[0]]
        if edits.cpu and isinstance(table.get("cpu"), str):
            table["cpu_model"] = table["cpu"]
        put(table, {key: given[key] for key in ("cpu", "memory_mib", "disk_gib", "pool") if key in given})
        put(table, {key: given[key] or None for key in ("notes",) if key in given})
        put(table, {key: given[key] for key in ("image", "protected", "allow") if key in given})
        for key, maximum in (("cpu", "cpu_max"), ("memory_mib", "memory_max_mib")):
            most = table.get(maximum, table.get(without_unit(maximum)))
            if key in given and most and given[key] > (size_mib(most) or most):
                put(table, {maximum: given[key]})
        if edits.allow_add or edits.allow_remove:
            rules = (rules_of(ve, vm) if edits.allow is UNSET else edits.allow) or ()
            if unknown := [rule for rule in edits.allow_remove if rule not in rules]:
                hint = f"its rules are: {', '.join(rules) or 'none'}"
                raise UnknownObject(f"{vm.id} has no firewall rule {unknown[0]!r}", hint=hint)
            table["allow"] = [*{r: None for r in (*rules, *edits.allow_add) if r not in edits.allow_remove}]
        if edits.devices:
            counts = dict(vm.devices or ()) | edits.devices
            put(table, {"devices": {name: count for name, count in counts.items() if count} or None})
        if edits.nics:
            _edit_nics(table, vm, edits.nics)


def _edit_nics(table: Data, vm: VmSpec, edits: Sequence[NicEdit]) -> None:
    main = {key: table[key] for key in NIC_KEYS if key in table}
    has_main = "lan" in main
    nics = dict(enumerate([*([main] if has_main else []), *table.get("card", ())], 1))
    added: list[Data] = []
    for edit in edits:
        keys = {key: None if v in ("", []) else v for key, v in plain(edit).items() if key in NIC_KEYS}
        if (edit.number or edit.remove) and edit.number not in nics:
            known = ", ".join(f"{number} is on {link}" for number, link in enumerate(vm.links, 1))
            hint = f"NIC {known}" if known else "it has no NIC on a LAN; --add-nic LAN adds one"
            raise UnknownObject(f"{vm.id} has no NIC {edit.number}", hint=hint)
        if edit.remove:
            del nics[edit.number]
        elif edit.number:
            put(nics[edit.number], ({"gateway": None} if edit.address == "" else {}) | keys)
        else:
            added.append({key: value for key, value in keys.items() if value is not None})
    cards = [*nics.values(), *added]
    # Without a `lan`, the address and MAC in [[vm]] belong to the NIC on the VE's network.
    if has_main or not main:
        is_main = cards and "lan" in cards[0] and (cards[0] is main or not nics)
        put(table, dict.fromkeys(NIC_KEYS) | (cards.pop(0) if is_main else {}))
    put(table, {"card": cards or None})


def _edit_disk(text: VeText, vms: Sequence[VmSpec], edit: DiskEdit) -> None:
    table = next((each for each in text.data.get("disk", ()) if each["name"] == edit.name), None)
    if table and table["vm"] not in (short(vm.id) for vm in vms):
        raise Refused(f"{table['vm']} has the disk {edit.name}", hint=f"luc disk detach {edit.name}")
    if table is None:
        if edit.remove:
            hint = f"its data disks are: {listed([d.name for vm in vms for d in vm.disks], 16) or 'none'}"
            raise UnknownObject(f"{_subject(vms)} has no data disk {edit.name}", hint=hint)
        if len(vms) > 1:
            why = f"a disk belongs to one VM, and this names {counted(len(vms), 'VM')}"
            raise InputError(why, hint=f"name one, such as {vms[0].id}")
        table = {"name": edit.name, "vm": short(vms[0].id)}
        text.data.setdefault("disk", []).append(table)
    if edit.remove:
        text.drop("disk", [table])
    else:
        put(table, plain(edit))


def _edit_port(text: VeText, ve: VirtualEnvironment, vms: Sequence[VmSpec], edit: PortEdit) -> None:
    key, ids = (edit.port, edit.protocol, edit.address), {vm.id for vm in vms}
    table = text.port(*key)
    entry = next((it for it in ve.published if table and (it.port, it.protocol, it.address) == key), None)
    others = [short(vm) for vm in entry.vms if vm not in ids] if entry else []
    if edit.remove:
        if entry is None or ids.isdisjoint(entry.vms):
            own = (port_name(it.port, it.protocol, it.address) for it in ve.published if ids & {*it.vms})
            hint = f"its ports are: {', '.join(own) or 'none'}"
            raise UnknownObject(f"{_subject(vms)} does not publish port {port_name(*key)}", hint=hint)
        text.direct(table, others, entry.at)
        text.drop("publish", [] if others else [table])
        if "publish" not in text.data:
            text.data.setdefault("network", {})  # the ports implied a network, which stays
        return
    if entry and others:
        raise Refused(str(entry), hint=f"choose another port, or change this port for all of {ve.name}")
    if not table:
        table = {"port": edit.port, "to": text.target([short(vm.id) for vm in vms])}
        text.data.setdefault("publish", []).append(table)
    if edit.at:
        table["to"] = f"{table['to'].partition(':')[0]}:{edit.at}"
    put(table, plain(replace(edit, at=UNSET)))


def _subject(vms: Sequence[VmSpec]) -> str:
    return vms[0].id if len(vms) == 1 else vms[0].ve

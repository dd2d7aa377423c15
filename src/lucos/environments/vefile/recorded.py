"""A VE's file, up to date with its record.

Commands such as `luc disk attach`, and restores, change only the record. Every
reader of the stored text therefore comes here, and gets these changes written into the text.
"""

from __future__ import annotations

from contextlib import suppress
from typing import Any

import msgspec
from msgspec.structs import replace

from lucos.common.errors import InputError
from lucos.common.texts import parse_toml
from lucos.common.toml_editor import Data
from lucos.environments.addresses.ve_networks import range6_of
from lucos.environments.backups.schedules import schedule_in
from lucos.environments.machine_state import cold
from lucos.environments.own_rules import own_rules
from lucos.environments.vefile.cloud_init import CloudInitTable
from lucos.environments.vefile.nics import CardTable
from lucos.environments.vefile.reader import check_shape, rules_in
from lucos.environments.vefile.text import VeText, differences, names_in, put, put_changes, short
from lucos.model import Constraint, LanLink, Network, Publish, Restart, VirtualEnvironment, VmSpec, lan_mac
from lucos.model.rules.script import uses_names
from lucos.model.signature import Role
from lucos.model.vefile import VeFile
from lucos.model.vm.durability import HOST, OTHER_SITE, TO_SITE
from lucos.model.vm.fields import FILE_KEYS
from lucos.placement.constraints import SIGNATURES

NIC_KEYS = CardTable.__struct_fields__
_SAME_KEYS = ("image", *FILE_KEYS)
_BLANK = VmSpec("", "", "", memory_mib=0)
_RECOMPILED_VMS_MAX = 256


def recorded_file(ve: VirtualEnvironment) -> VeFile:
    """The file that describes the record. Referenced files and `rules_for_all` are inferred."""
    ids = [vm.id for vm in ve.vms]
    for_all = any(own_rules([rule], rule.vms or ids, []) != [rule] for rule in ve.constraints)
    text = current_text(ve)
    return VeFile(text, files=_named_files(replace(ve, source=text)), rules_for_all=for_all)


def current_text(ve: VirtualEnvironment) -> str:
    """The stored text with the record's values. A record without a usable text gets a new text."""
    if ve.is_part and not ve.sites:
        return ve.source  # the record lacks the VMs of other sites
    if not staying(ve) or any(vm.adopted for vm in ve.vms):
        return ve.source
    ve = replace(ve, vms=staying(ve), sites=ve.sites_in_file)
    try:
        check_shape(ve.source)
        text = VeText(ve.source)
        text.data["ve"]["name"] = ve.name
        _extend_counts(text, ve)
        stated = text.parsed()
    except InputError:
        text, stated = VeText(""), VirtualEnvironment(ve.name, ())
        put(text.data, {"ve": {"name": ve.name}, "vm": [], "backup": plain(schedule_in(ve.source))})
    for update in (_update_ve, _update_network, _update_vms, _update_disks, _update_ports, _update_rules):
        update(text, stated, ve)
    _update_cloud_init(text, ve)
    return text.text


def staying(ve: VirtualEnvironment) -> tuple[VmSpec, ...]:
    ending = {*ve.leaving, *ve.deleting}
    return tuple(vm for vm in ve.vms if vm.id not in ending)


def rules_of(ve: VirtualEnvironment, vm: VmSpec) -> tuple[str, ...] | None:
    """The VM's firewall rules."""
    return ve.network.allowed(vm.id) if ve.network else vm.lan_allow


def plain(value: object) -> Any:
    """The value as TOML data; None if it is unset."""
    return None if value is msgspec.UNSET else msgspec.json.decode(msgspec.json.encode(value))


def _extend_counts(text: VeText, ve: VirtualEnvironment) -> None:
    """`luc deploy --count` starts more VMs than the text has."""
    missing = {short(vm.id) for vm in ve.vms}.difference(*map(names_in, text.data["vm"]))
    for group in text.data["vm"]:
        while (
            "count" in group and (vm := f"{group['name']}{group.get('first', 1) + group['count']}") in missing
        ):
            missing.remove(vm)
            group["count"] += 1


def _update_ve(text: VeText, stated: VirtualEnvironment, ve: VirtualEnvironment) -> None:
    head = text.data["ve"]
    for key in ("tags", "after", "sites"):
        if {*(getattr(stated, key) or ())} != {*(wanted := getattr(ve, key) or ())}:
            kept = [each for each in head.get(key, ()) if each in wanted]
            put(head, {key: [*dict.fromkeys((*kept, *wanted))] or None})
    for group in text.data["vm"]:
        if group.get("site", "").lower() not in (ve.sites or ()):
            group.pop("site", None)
    if changed := differences(plain(stated.reliability), plain(ve.reliability)):
        put(text.data.setdefault("reliability", {}), changed)
        if "standby" in changed and "durability" in head:
            head["durability"] = head["durability"].partition(TO_SITE)[0]


def _update_network(text: VeText, stated: VirtualEnvironment, ve: VirtualEnvironment) -> None:
    if (network := ve.network) is None:
        text.data.pop("network", None)
        return
    had = stated.network or Network()

    def keys(of: Network) -> Data:
        has_subnet = had.subnet or (network.fixed and not stated.vms)
        has_subnet6 = had.subnet6 or network.subnet6 != range6_of(network.number)
        return {
            "subnet": (has_subnet and of.subnet) or None,
            "subnet6": (has_subnet6 and of.subnet6) or None,
            "uplink": of.uplink,
            "allow": plain(of.allow.get("")),
        }

    if (changed := differences(keys(had), keys(network))) or not stated.network:
        put(text.data.setdefault("network", {}), changed)


def _vm_keys(ve: VirtualEnvironment, vm: VmSpec, stated: VmSpec, *, fixed: bool) -> Data:
    """The keys of [[vm]]. Values that the cluster chose appear only if the file, `stated`, names them."""
    named_macs = {link.mac for link in stated.links}

    def nic(link: LanLink) -> Data:
        chosen = link.mac[:3] == lan_mac(0)[:3] and link.mac not in named_macs
        keys = plain(replace(link, mac="") if chosen else link)
        return {key: value for key, value in keys.items() if key in NIC_KEYS and value != ""}

    network = ve.network or Network()
    by_table = (vm.nic_slots or ())[1 if vm.lan else 0 :]
    slots = {index: {"slot": slot} for index, slot in enumerate(by_table) if slot}
    keys = {key: getattr(vm, key) for key in _SAME_KEYS if getattr(vm, key) != getattr(_BLANK, key)}
    is_default = vm.waits_for_host or (vm.durability == HOST and ve.reliability.restart is Restart.NEVER)
    keys |= vm.hardware.chosen() | {
        "memory_mib": None if "memory_mib" in stated.unset else vm.memory_mib,
        "cpu_model": cold(vm).cpu_model or None,
        "disk": "fresh" if vm.fresh else "kept",
        "durability": None if is_default else vm.durability,
        "replica": OTHER_SITE if vm.other_site else None,
        "cdrom": (vm.cdroms if any(vm.cdroms[1:]) else vm.cdroms[0]) if vm.cdroms else None,
        "uuid": (stated.uuid and vm.uuid) or None,
        "notes": vm.notes or None,
        "pool": vm.pool or None,
        "devices": dict(vm.devices or ()) or None,
        "protected": vm.protected or None,
        "allow": network.allow.get(vm.id) if ve.network else vm.lan_allow,
        "limits": plain(vm.limits) or None,
        "card": [nic(link) | slots.get(index, {}) for index, link in enumerate(vm.cards, 1)] or None,
    }
    own = {"address": network.fixed.get(vm.id) if fixed else None, "mac": network.macs.get(vm.id)}
    return dict(plain(keys | (nic(vm.lan) if vm.lan else own) | slots.get(0, {})))


def _update_vms(text: VeText, stated: VirtualEnvironment, ve: VirtualEnvironment) -> None:
    written, before, changes = {vm.id: vm for vm in stated.vms}, {}, {}
    fixed = "subnet" in text.data.get("network", ())
    for vm in ve.vms:
        if (was := written.pop(vm.id, None)) is None:
            text.data["vm"].append({"name": short(vm.id)})
        had = (
            _vm_keys(stated, was, was, fixed=fixed) if was else {"disk": text.data["ve"].get("disk", "kept")}
        )
        if changed := differences(had, _vm_keys(ve, vm, was or _BLANK, fixed=fixed)):
            changes[short(vm.id)] = changed
            before[short(vm.id)] = {key: had.get(key) for key in changed}
    text.drop("vm", text.tables_of(map(short, written)))
    for table in text.divide(changes):
        name = names_in(table)[0]
        put_changes(table, before[name], changes[name])


def _update_disks(text: VeText, stated: VirtualEnvironment, ve: VirtualEnvironment) -> None:
    had, wanted = (
        {
            disk.name: {
                "vm": short(vm.id),
                "size_gib": disk.size_gib or None,
                "image": disk.image or None,
                "pool": disk.pool or None,
            }
            for vm in each.vms
            for disk in vm.disks
        }
        for each in (stated, ve)
    )
    tables = {table["name"]: table for table in text.data.get("disk", ())}
    for name, keys in wanted.items():
        put_changes(tables.setdefault(name, {"name": name}), had.get(name, {}), keys)
    # A VM's disks have the order of their tables.
    disks = {short(vm.id): iter(vm.disks) for vm in ve.vms}
    ordered = [tables[next(disks[tables[name]["vm"]]).name] for name in tables if name in wanted]
    if ordered or tables:
        put(text.data, {"disk": ordered or None})


def _port_keys(entry: Publish) -> Data:
    check = None if entry.check == entry.protocol else entry.check
    return {**plain(entry), "vms": None, "at": None, "check": check}


def _update_ports(text: VeText, stated: VirtualEnvironment, ve: VirtualEnvironment) -> None:
    ids, kept = {vm.id for vm in ve.vms}, []
    written = {(it.port, it.protocol, it.address): _port_keys(it) for it in stated.published}
    for entry in ve.published:
        if not (vms := [short(vm) for vm in entry.vms if vm in ids]):
            continue
        if not (table := text.port(entry.port, entry.protocol, entry.address)):
            text.data.setdefault("publish", []).append(table)
        if entry not in stated.published or len(vms) < len(entry.vms):
            had = written.get((entry.port, entry.protocol, entry.address), {})
            put_changes(table, had, _port_keys(entry))
            text.direct(table, vms, entry.at)
        kept.append(table)
    text.drop("publish", [table for table in text.data.get("publish", ()) if table not in kept])
    if ve.network and not kept:
        text.data.setdefault("network", {})


def _update_rules(text: VeText, stated: VirtualEnvironment, ve: VirtualEnvironment) -> None:
    """Rewrite a script that does not give the recorded rules. The old script stays as a comment."""
    script, ids = text.data.get("constraints", {}).get("plasma", ""), {vm.id: None for vm in ve.vms}
    wanted = [line for rule in ve.constraints if (line := _statement(rule, ids))]
    if script:
        is_costly = len(ids) > _RECOMPILED_VMS_MAX and ids.keys() == {vm.id for vm in stated.vms}
        if is_costly or any(map(uses_names, ve.constraints)):
            return
        with suppress(InputError):
            rules = rules_in(text.text, "", [*map(short, ids)], {})
            for meant in (rules, own_rules(rules, ids, [])):
                if {_statement(rule, ids) for rule in meant} - {""} == {*wanted}:
                    return
    if lines := [*(f"// {line}" for line in script.splitlines()), *wanted]:
        text.data.setdefault("constraints", {})["plasma"] = "\n".join(lines) + "\n"


def _statement(rule: Constraint, ids: dict[str, None]) -> str:
    """The rule in Plasma, for those of its VMs that remain; "" if none remains."""

    def vms(names: tuple[str, ...]) -> str:
        return _braced([short(vm) for vm in names if vm in ids])

    def hosts(names: tuple[str, ...]) -> str:
        return _braced([f"@{name}" for name in names])

    arguments = {
        **dict.fromkeys((Role.VMS, Role.VM), vms(rule.vms)),
        **dict.fromkeys((Role.NODES, Role.NODE), hosts(rule.nodes)),
        Role.SETS: _braced([*filter(None, map(vms, rule.sets))]),
        Role.GROUPS: _braced([*map(hosts, rule.groups)]),
        Role.RESOURCE: rule.resource and f'"{rule.resource}"',
        Role.AMOUNT: f"{rule.amount:f}".rstrip("0").rstrip("."),
    }
    signature = SIGNATURES[rule.kind]
    forms = [form for form in (signature.takes, signature.also) if form and all(map(arguments.get, form))]
    if not forms or (rule.members and ids.keys().isdisjoint(rule.members)):
        return ""
    prefix = ("" if rule.continuous else ">> ") + (f"~{rule.weight} " if rule.weight else "")
    listed = ", ".join(arguments[role] for role in max(forms, key=len))
    return f"{prefix}{'relocatable ' if rule.relocate else ''}{rule.kind}({listed});"


def _braced(names: list[str]) -> str:
    return f"{{{', '.join(sorted(names))}}}" if names else ""


def _update_cloud_init(text: VeText, ve: VirtualEnvironment) -> None:
    cloud_init = next((vm.cloud_init for vm in ve.vms if vm.cloud_init), None)
    if cloud_init is None:
        text.data.pop("cloud-init", None)
        return
    table = text.data.setdefault("cloud-init", {})
    for key in CloudInitTable.__struct_fields__:
        # The text may name a file in place of the value.
        if bool(value := getattr(cloud_init, key)) != bool(table.get(key)):
            put(table, {key: plain(value) or None})


def _named_files(ve: VirtualEnvironment) -> dict[str, str]:
    cloud_init = next((vm.cloud_init for vm in ve.vms if vm.cloud_init), None)
    if cloud_init is None:
        return {}
    try:
        table = msgspec.convert(parse_toml(ve.source).get("cloud-init", {}), CloudInitTable)
    except (InputError, ValueError):  # a program has sent a record with a text of its own
        return {}
    files = _key_files(table.ssh_keys, cloud_init.ssh_keys)
    if table.user_data.strip() != cloud_init.user_data.strip():
        files[table.user_data] = cloud_init.user_data
    return files


def _key_files(given: list[str], keys: tuple[str, ...]) -> dict[str, str]:
    """Rebuild the SSH key files. Empty if the mapping is ambiguous: a guess could keep a revoked key."""
    named = [index for index, each in enumerate(given) if each.strip() not in keys]
    further = len(keys) - len(given)
    if further < 0 or (further and len(named) > 1):
        return {}
    return {given[index]: "\n".join(keys[index : index + 1 + further]) + "\n" for index in named}

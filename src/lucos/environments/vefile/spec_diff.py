"""Compares two specs of a VM, in the terms of a VE file. A new field of `VM_FIELDS` needs no code here."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from hashlib import sha256
from typing import Any

import msgspec
from msgspec.structs import asdict

from lucos.model import VmSpec
from lucos.model.ve.changes import Change
from lucos.model.vm.durability import OTHER_SITE, REPLICATED
from lucos.model.vm.fields import VM_FIELDS, Changes
from lucos.model.vm.nics import slots_by_mac

TEXT_MAX = 200
Settings = Mapping[str, Any]


def text_of(value: object) -> str:
    """A value as plans show it; "" for an absent value."""
    if value is None or value is msgspec.UNSET or value == ():
        return ""
    if isinstance(value, tuple):
        return ", ".join(map(text_of, value))
    if isinstance(value, bool):
        return str(value).lower()
    if isinstance(value, str) and len(value) > TEXT_MAX:
        return f"{value[:TEXT_MAX]}..."
    return f"{value:.10g}" if isinstance(value, float) else str(value)


def digest_of(text: str) -> str:
    """Identifies a text that is long, or may contain passwords."""
    return text and f"text {sha256(text.encode()).hexdigest()[:8]}"


def allowed(rules: tuple[str, ...] | None) -> tuple[str, ...] | str:
    return "no rules" if rules is None else rules or "nobody"


def changes_between(subject: str, old: Settings, new: Settings) -> Iterator[Change]:
    for key in {**old, **new}:
        was, now = text_of(old.get(key)), text_of(new.get(key))
        if old.get(key) != new.get(key) and (was or now):
            yield Change(subject, key, was, now)


def _nics(vm: VmSpec) -> Settings:
    nics = ((str(nic), nic.gateway and f"via {nic.gateway}", nic.mac) for nic in vm.links)
    return {"nics": tuple(" ".join(filter(None, parts)) for parts in nics)}


def _interface(vm: VmSpec) -> Settings:
    if (nic := vm.interface) is None:
        return {}
    return {"network": (*nic.addresses, nic.card_mac) if nic.network else "a NIC with a new address"}


def _cloud_init(vm: VmSpec) -> Settings:
    if (given := vm.cloud_init) is None:
        return {}
    keys = tuple(" ".join((*key.split()[2:], f"({digest_of(key)})")) for key in given.ssh_keys)
    return {
        "cloud-init.user": given.user or "the image's default",
        "cloud-init.ssh_keys": keys,
        "cloud-init.user_data": digest_of(given.user_data),
    }


def _host_loss(vm: VmSpec) -> Settings:
    if vm.durability == REPLICATED:
        return {"host loss": "restarts from its replica" if vm.leased else "waits for its host"}
    waits = vm.waits_for_host or not vm.leased
    return {"host loss": "waits for its host" if waits else "may restart with older data"}


# The fields that a file spells in another way.
_SETTINGS: dict[str, Callable[[VmSpec], Settings]] = {
    "lan": _nics,
    "cards": _nics,
    "nic_slots": lambda vm: {f"slot of {mac}": slot for mac, slot in slots_by_mac(vm).items()},
    "interface": _interface,
    "cloud_init": _cloud_init,
    "waits_for_host": _host_loss,
    "lan_allow": lambda vm: {"allow on LANs": allowed(vm.lan_allow)},
    "hardware": lambda vm: vm.hardware.chosen(),
    "limits": lambda vm: {f"limits.{key}": value or None for key, value in asdict(vm.limits).items()},
    "cpu_max": lambda vm: {"cpu_max": vm.cpu_max or None},
    "memory_max_mib": lambda vm: {"memory_max_mib": vm.memory_max_mib or None},
    "fresh": lambda vm: {"disk": "fresh" if vm.fresh else "kept"},
    "other_site": lambda vm: {"replica": OTHER_SITE if vm.other_site else "near"},
    "cdroms": lambda vm: {"cdrom": tuple(cd or "empty" for cd in vm.cdroms)},
    "disk_gib": lambda vm: {"disk_gib": vm.disk_gib or "the image's size"},
    "disks": lambda vm: (
        {f"disk {d.name}": f"{d.size_gib} GiB" if d.size_gib else "attached" for d in vm.disks}
        | {f"pool of {d.name}": d.pool for d in vm.disks if d.pool}
    ),
    "devices": lambda vm: {f"devices.{name}": count for name, count in vm.devices or ()},
    "pool": lambda vm: {"pool": vm.pool_of()},
}
_LISTED = tuple(
    name for name, when in VM_FIELDS.items() if when is not Changes.ELSEWHERE or name in _SETTINGS
)


def spec_changes(old: VmSpec, new: VmSpec, fields: Iterable[str] = _LISTED) -> dict[str, tuple[str, Change]]:
    """By setting: the field of `VmSpec` that differs, and the change."""

    def settings(vm: VmSpec, field: str) -> Settings:
        return _SETTINGS[field](vm) if field in _SETTINGS else {field: getattr(vm, field)}

    return {
        change.field: (field, change)
        for field in fields
        if getattr(old, field) != getattr(new, field)
        for change in changes_between(new.id, settings(old, field), settings(new, field))
    }

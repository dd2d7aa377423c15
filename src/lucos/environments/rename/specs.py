"""What a rename makes of VE records and their files. Pure functions."""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from contextlib import suppress
from typing import TypeVar

from msgspec.structs import replace

from lucos.common.errors import InputError
from lucos.environments.addresses.ve_networks import with_addresses
from lucos.environments.publishing.ports import Published
from lucos.environments.records.spans import Span, renamed_revision
from lucos.environments.vefile.recorded import current_text
from lucos.environments.vefile.text import VeText, names_in
from lucos.model import Constraint, Publish, VeCheckpoint, VirtualEnvironment, VmSpec
from lucos.model.ve.rename import LikelyRename, NameChange
from lucos.networks.messages import Entrance

T = TypeVar("T")
COMPARED_MAX = 32


def renamed(ve: VirtualEnvironment, names: NameChange) -> VirtualEnvironment:
    """The VE under its new names. Its guests keep their identities and addresses."""

    def ids(vms: Iterable[str]) -> tuple[str, ...]:
        return tuple(map(names.vm, vms))

    def rules(some: Iterable[Constraint]) -> tuple[Constraint, ...]:
        return tuple(new_rules.get(rule, rule) for rule in some)

    def ports(some: Iterable[Publish]) -> tuple[Publish, ...]:
        return tuple(replace(entry, vms=ids(entry.vms)) for entry in some)

    def spec(vm: VmSpec) -> VmSpec:
        if vm.cloud_init and names.vm(vm.id) != vm.id:
            vm = replace(vm, cloud_init=replace(vm.cloud_init, identity=vm.instance_id))
        return replace(vm, id=names.vm(vm.id), ve=names.new_ve, constraints=rules(vm.constraints))

    new_rules = {
        rule: replace(rule, vms=ids(rule.vms), sets=tuple(map(ids, rule.sets)))
        for rule in {*ve.constraints, *(rule for vm in ve.vms for rule in vm.constraints)}
    }
    ve = with_references(ve, names)
    new = replace(
        ve,
        name=names.new_ve,
        vms=tuple(map(spec, ve.vms)),
        constraints=rules(ve.constraints),
        source=ve.source and _renamed_text(current_text(ve), names),
        publish=ports(ve.publish),
        publish_udp=ports(ve.publish_udp),
        rebooting=ve.rebooting and ids(ve.rebooting),
        booted_mib=ve.booted_mib and _by_new_id(ve.booted_mib, names),
        sites=ve.sites and {site: ids(vms) for site, vms in ve.sites.items()},
        **{field: ids(getattr(ve, field)) for field in ("off", "stopping", "deleting", "leaving")},
    )
    if network := new.network:
        by_vm = {field: _by_new_id(getattr(network, field), names) for field in ("fixed", "allow", "macs")}
        new = replace(new, network=replace(network, **by_vm))
        if names.old_vm:
            new = _with_name_tables(new)
    return replace(new, source=new.source and current_text(new))


def _with_name_tables(ve: VirtualEnvironment) -> VirtualEnvironment:
    """The network of a part lists the VMs of all sites, whose names its guests resolve too."""
    own, fixed = {vm.id: vm for vm in ve.vms}, ve.network.fixed if ve.network else {}
    ids = fixed if ve.is_part and fixed.keys() >= own.keys() else own
    whole = replace(ve, vms=tuple(own.get(vm) or VmSpec(vm, ve.name, "") for vm in ids))
    new = {
        vm.id: vm for vm in with_addresses(whole, {vm.id: vm.interface for vm in ve.vms if vm.interface}).vms
    }
    return replace(ve, vms=tuple(new[vm] for vm in own))


def renamed_span(span: Span, names: NameChange) -> Span:
    revision = renamed_revision(span.revision, names)
    ve = replace(renamed(span.ve, names), span=span.ve.span and replace(span.ve.span, revision=revision))
    span = replace(span, deleted=tuple(map(names.vm, span.deleted)))
    return replace(span, ve=ve, revision=revision, homes=_by_new_id(span.homes, names), booted=())


def _by_new_id(values: Mapping[str, T], names: NameChange) -> dict[str, T]:
    return {names.vm(vm): value for vm, value in values.items()}


def _renamed_text(source: str, names: NameChange) -> str:
    with suppress(InputError):  # a program has sent a record with a text of its own
        text = VeText(source)
        text.parsed()
        text.data["ve"]["name"] = names.new_ve
        # Short names mean the same VMs.
        vms = r"\w" if names.of_ve else f"{re.escape(names.old_vm)}|{re.escape(names.new_vm)}"
        text.replace_in_rules(rf"(?i:{re.escape(names.old_ve)})\.(?={vms})", "")
        swap = (names.new_vm, "luc-swapped"), (names.old_vm, names.new_vm), ("luc-swapped", names.old_vm)
        for old, new in swap if names.old_vm else ():
            if any(old in names_in(group) for group in text.data["vm"]):
                text.rename_vm(old, new)
        return text.text
    return source


def with_references(ve: VirtualEnvironment, names: NameChange) -> VirtualEnvironment:
    """Any VE, with the new name in its `after` and its firewall rules."""
    if not names.of_ve:
        return ve
    after = ve.after and (*{names.new_ve if name == names.old_ve else name: None for name in ve.after},)
    network = ve.network and replace(
        ve.network, allow={vm: _callers(rules, names) for vm, rules in ve.network.allow.items()}
    )
    new = replace(ve, after=after, network=network)
    return ve if new == ve else replace(new, source=new.source and current_text(new))


def _callers(rules: Iterable[str], names: NameChange) -> tuple[str, ...]:
    parts = (rule.partition("ve:") for rule in rules)
    return tuple(port + mark + (names.new_ve if ve == names.old_ve else ve) for port, mark, ve in parts)


def renamed_checkpoint(checkpoint: VeCheckpoint, names: NameChange) -> VeCheckpoint:
    disks = {names.vm(name): names.vm(version) for name, version in checkpoint.disks.items()}
    volumes = _by_new_id(checkpoint.volumes, names)
    booted = checkpoint.booted and renamed(VirtualEnvironment(names.old_ve, checkpoint.booted), names).vms
    return replace(checkpoint, ve=renamed(checkpoint.ve, names), disks=disks, volumes=volumes, booted=booted)


def renamed_ports(known: Published, names: NameChange, ve: VirtualEnvironment | None = None) -> Published:
    """The published ports with the new name. The renamed `ve` has the new names of its VMs."""

    def entrances(some: Mapping[T, Entrance]) -> dict[T, Entrance]:
        return {
            place: replace(
                each,
                ve=names.new_ve if each.ve == names.old_ve else each.ve,
                callers=each.callers and _callers(each.callers, names),
            )
            for place, each in some.items()
        }

    vms = dict(known.vms)
    if ve and vms.pop(names.old_ve, None):
        vms[ve.name] = next((vm.interface.hosts for vm in ve.vms if vm.interface), ())
    return Published(entrances(known.ports), entrances(known.at), vms, entrances(known.udp))


def likely_renames(known: VirtualEnvironment | None, wanted: VirtualEnvironment) -> tuple[LikelyRename, ...]:
    """Pair each dropped VM that keeps its disk with the most similar new VM of the same image."""
    if known is None:
        return ()
    had, staying = {vm.id for vm in known.vms}, {*(vm.id for vm in wanted.vms), *known.ending}
    dropped = [vm for vm in known.vms if vm.id not in staying and not (vm.fresh or vm.adopted)]
    added: dict[str, list[VmSpec]] = {}
    for vm in (vm for vm in wanted.vms if vm.id not in had and not vm.fresh):
        added.setdefault(vm.image, []).append(vm)
    found = []
    for old in dropped:
        if likeness := [_likeness(old, new) for new in added.get(old.image, [])[:COMPARED_MAX]]:
            best = added[old.image].pop(likeness.index(max(likeness)))
            found.append(LikelyRename(old.id, best.id))
    return tuple(found)


def _likeness(old: VmSpec, new: VmSpec) -> int:
    return sum(getattr(old, field) == getattr(new, field) for field in VmSpec.__struct_fields__)

"""The VE file that a VE's record came from, as a client can send it again."""

from __future__ import annotations

import msgspec

from lucos.common.errors import InputError
from lucos.common.texts import parse_toml
from lucos.environments.own_rules import own_rules
from lucos.environments.vefile.cloud_init import CloudInitTable
from lucos.model import VirtualEnvironment
from lucos.model.vefile import VeFile


def recorded_file(ve: VirtualEnvironment) -> VeFile:
    """Rebuild the VE file from the recorded text. Referenced files and `rules_for_all` are inferred."""
    ids = [vm.id for vm in ve.vms]
    for_all = any(own_rules([rule], rule.vms or ids, []) != [rule] for rule in ve.constraints)
    return VeFile(ve.source, files=_named_files(ve), rules_for_all=for_all)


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

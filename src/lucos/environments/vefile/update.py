"""The [update] table and the health checks of a VE. Only its file has them, and not its record."""

from __future__ import annotations

import msgspec

from lucos.common.errors import InputError
from lucos.common.plain import listed
from lucos.common.texts import parse_toml
from lucos.environments.vefile.reader import check_shape
from lucos.environments.vefile.text import names_in, short
from lucos.model import VirtualEnvironment
from lucos.model.ve.network import TCP
from lucos.model.ve.update import AGENT, MANAGED, NONE, HealthCheck, Update


def has_unused_checks(ve: VirtualEnvironment) -> bool:
    if ve.source.startswith(MANAGED) or not ("check" in ve.source or "update" in ve.source):
        return False
    try:
        check_shape(ve.source)
    except InputError:  # an API client may send any text as the source
        return False
    tables = parse_toml(ve.source)
    return "update" in tables or any("check" in group for group in tables["vm"])


def update_of(ve: VirtualEnvironment) -> Update:
    return msgspec.convert(parse_toml(ve.source).get("update", {}), Update)


def checks_of(ve: VirtualEnvironment, *, is_new: bool = False) -> dict[str, list[HealthCheck]]:
    """By VM: its `check`, or those of its published ports, or else that its guest agent answers.

    A new VE replaces nothing that worked, so it gets no checks by default.
    """
    stated = {vm: group.get("check") for group in parse_toml(ve.source)["vm"] for vm in names_in(group)}

    def checks(vm: str) -> list[HealthCheck]:
        if text := stated[short(vm)]:
            return [] if text == NONE else [HealthCheck.parse(text)]
        ports = sorted({(it.at, it.check.partition(":")[2]) for it in ve.publish if vm in it.vms})
        published = [HealthCheck(TCP, port=port, path=path) for port, path in ports]
        return [] if is_new else published or [HealthCheck(AGENT)]

    return {vm.id: checks(vm.id) for vm in ve.vms}


def check_warnings(ve: VirtualEnvironment) -> list[str]:
    """What the plan of a rollout says about VMs without a health check."""
    checks, stated, warnings = checks_of(ve), checks_of(ve, is_new=True), []
    if vms := [vm for vm in checks if checks[vm] == [HealthCheck(AGENT)] and not stated[vm]]:
        warnings.append(
            f"{listed(vms, 3)}: no health check, so a change stays only if qemu-guest-agent answers; "
            'check = "exec:COMMAND" in [[vm]] tests the application'
        )
    if vms := [vm for vm in checks if not checks[vm]]:
        warnings.append(
            f'{listed(vms, 3)}: with check = "none", an image that does not boot reaches all sites'
        )
    return warnings

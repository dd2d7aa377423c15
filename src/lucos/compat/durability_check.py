"""The doctor's check of VEs that still have the failover defaults of 0.2.0 or earlier."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import suppress

from lucos.api.answers import Finding, Status
from lucos.common.errors import LucError
from lucos.common.plain import listed
from lucos.common.texts import parse_toml
from lucos.environments.durability import REPLICATING_HOSTS, has_kept_disks, may_roll_back
from lucos.model import VirtualEnvironment
from lucos.model.vm.durability import HOST


def judge_ves(node: str, ves: Iterable[VirtualEnvironment], hosts: int) -> Iterator[Finding]:
    """Warn about VEs from earlier releases that would fail over with stale data without having opted in."""
    for ve in ves:
        vms = [
            vm.id for vm in ve.vms if has_kept_disks(vm) and vm.durability == HOST and may_roll_back(ve, vm)
        ]
        if vms := _unasked(ve, vms):
            text = f"{listed(vms, 3)}: after the loss of a host, would restart without what they wrote there"
            fix = f'write durability = "replicated" under [ve] in the file of {ve.name}, then luc apply FILE'
            if hosts < REPLICATING_HOSTS:
                fix = f"luc apply FILE, with the file of {ve.name} as it is: its VMs then wait for their host"
            yield Finding(node, "volumes", Status.WARNING, text, fix)


def _unasked(ve: VirtualEnvironment, vms: list[str]) -> list[str]:
    """The `vms` for which the VE file sets neither `durability` nor `restart_from`."""
    with suppress(LucError):
        file = parse_toml(ve.source) if vms else {}
        if "restart_from" in file.get("reliability", {}) or "durability" in file.get("ve", {}):
            return []
        for group in (group for group in file.get("vm", ()) if "durability" in group):
            numbers = range(1, group["count"] + 1) if "count" in group else [""]
            named = {f"{ve.name}.{group['name']}{number}" for number in numbers}
            vms = [vm for vm in vms if vm not in named]
    return vms

"""A fleet: a VE whose VMs start a few at a time, and independently of each other."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import Annotated, Literal

import msgspec

from lucos.common.errors import Refused
from lucos.common.plain import counted
from lucos.model.entities import VirtualEnvironment, VmSpec


class Rollout(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """[fleet] of a VE file; docs/how-to/fleets.md describes the fields."""

    start: Literal["boot", "clone"] = "boot"
    at_once: Annotated[int, msgspec.Meta(ge=0, le=100)] = 0
    timeout_s: Annotated[float, msgspec.Meta(gt=0, le=86_400)] = 300.0
    agent: bool = True


class Fleet(msgspec.Struct, frozen=True):
    ve: VirtualEnvironment
    rollout: Rollout = Rollout()

    def why_no_clones(self) -> str:
        """Why the VMs cannot start as clones although the fleet requests it; "" otherwise."""
        if self.rollout.start != "clone":
            return ""
        if not self.rollout.agent:
            return "a clone gets its identity through qemu-guest-agent, and agent is false"
        for vm in self.ve.vms:
            own = {"a LAN": vm.links, "a data disk": vm.disks, "a uuid": vm.uuid, "a TPM": vm.hardware.tpm}
            for what, has in (*own.items(), ("host devices", vm.devices)):
                if has:
                    return f"{vm.id} has {what}, which a clone cannot have"
        return ""


def check_memory(vms: Sequence[VmSpec], free_mib: Collection[float], hint: str) -> None:
    """Raise `Refused` if the VMs cannot fit in the hosts' free memory, and say how many would fit."""
    for size_mib in sorted({vm.plain_mib for vm in vms} - {0}):
        large = [vm.memory_mib for vm in vms if vm.plain_mib >= size_mib]
        places = [max(int(free // size_mib), 0) for free in free_mib]
        all_mib = sum(max(free, 0) for free in free_mib)
        if len(large) > sum(places) or sum(large) > all_mib:
            fitting = counted(sum(places), "VM")
            available = f", room for {fitting} of {size_mib} MiB" if len(large) > sum(places) else ""
            full = f"; full hosts: {places.count(0)} of {len(places)}" if 0 in places else ""
            need = f"{counted(len(large), 'VM')} would need {sum(large):,} MiB of memory"
            raise Refused(f"{need}, and the hosts have {all_mib:,.0f} MiB free{available}{full}", hint=hint)

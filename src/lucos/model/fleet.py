"""A fleet: a VE whose VMs start a few at a time, and independently of each other."""

from __future__ import annotations

from typing import Annotated, Literal

import msgspec

from lucos.model.entities import VirtualEnvironment


class Rollout(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """[fleet] of a VE file; docs/fleets.md describes the fields."""

    start: Literal["boot", "clone"] = "boot"
    at_once: Annotated[int, msgspec.Meta(ge=0, le=100)] = 0
    timeout_s: Annotated[float, msgspec.Meta(gt=0, le=86_400)] = 300.0
    agent: bool = True


class Fleet(msgspec.Struct, frozen=True):
    ve: VirtualEnvironment
    rollout: Rollout = Rollout()

    def why_no_clones(self) -> str:
        """What keeps its VMs from starting as the clones that it asks for; "" if nothing does."""
        if self.rollout.start != "clone":
            return ""
        if not self.rollout.agent:
            return "a clone gets its identity through qemu-guest-agent, and agent is false"
        for vm in self.ve.vms:
            own = {"a LAN": vm.links, "a data disk": vm.disks, "a uuid": vm.uuid, "a TPM": vm.hardware.tpm}
            for what, has in own.items():
                if has:
                    return f"{vm.id} has {what}, which a clone cannot have"
        return ""

"""The CPU models, machine types and LANs that hosts offer. A running guest cannot change them."""

from __future__ import annotations

from collections.abc import Iterable

import msgspec

HOST_CPU = "host"
"""As a VM's CPU model: that of the host on which it begins."""

# By libvirt's names, the best first. All but the last two know what x86-64-v2 asks for and more.
_RANKED = (
    *("EPYC-Genoa", "EPYC-Milan", "EPYC-Rome", "EPYC-IBPB", "EPYC"),
    *("GraniteRapids", "SapphireRapids", "Icelake-Server-noTSX", "Cascadelake-Server-noTSX"),
    *("Skylake-Server-noTSX-IBRS", "Broadwell-noTSX-IBRS", "Haswell-noTSX-IBRS"),
    *("IvyBridge-IBRS", "SandyBridge-IBRS", "Westmere-IBRS", "Nehalem-IBRS", "Westmere", "Nehalem"),
)


class Platform(msgspec.Struct, frozen=True, omit_defaults=True):
    """One host's `cpu_models`, by libvirt's names, its newest `machine` type, and its `lans`.

    `processor` identifies the physical CPU; `accel` is kvm or tcg. An empty `machine` means that the platform
    is unknown: such a host accepts every CPU model and machine type.
    """

    cpu_models: tuple[str, ...] = ()
    processor: str = ""
    machine: str = ""
    accel: str = ""
    lans: tuple[str, ...] = ()

    def lacks(self, cpu_model: str, machine: str, processor: str = "", lans: Iterable[str] = ()) -> str:
        """What the guest needs and this host cannot offer; "" if nothing.

        `processor` is the CPU of the guest's present host. It matters only for the CPU model "host".
        """
        for lan in lans:
            if lan not in self.lans:
                return f"the LAN {lan}"
        if not self.machine:
            return ""
        if cpu_model == HOST_CPU and processor not in ("", self.processor):
            return f"the processor {processor}"
        if cpu_model not in ("", HOST_CPU, *self.cpu_models):
            return f"the CPU model {cpu_model}"
        if machine and _version(machine) > _version(self.machine):
            return f"the machine type {machine}"
        return ""


def shared(here: Platform, others: Iterable[Platform]) -> tuple[str, str]:
    """The best CPU model and the newest machine type that this host shares with the others.

    Guests of one kind of acceleration cannot move to hosts of the other.
    """
    platforms = [here, *(other for other in others if other.accel == here.accel)]
    models = set.intersection(*(set(platform.cpu_models) for platform in platforms))
    best = next((model for model in _RANKED if model in models), "")
    return best, min((platform.machine for platform in platforms), key=_version)


def _version(machine: str) -> tuple[int, ...]:
    """(10, 0) of pc-i440fx-10.0."""
    return tuple(int(part) for part in machine.rpartition("-")[2].split(".") if part.isdecimal())

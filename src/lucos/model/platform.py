"""The CPU models, machine types and LANs that hosts offer. A running guest cannot change them."""

from __future__ import annotations

from collections.abc import Iterable

import msgspec

HOST_CPU = "host"
"""The CPU model that stands for the physical CPU of the host on which the VM boots."""
BARE_METAL = "bare-metal"
"""The accelerator of a hypervisor that runs below the host's system, as Xen does."""

# libvirt's CPU models, best first. All but the last two exceed x86-64-v2. A name without a version stands for
# one early version, which old releases of libvirt know only by that name.
_RANKED = (
    *("EPYC-Genoa", "EPYC-Milan-v2", "EPYC-Milan"),
    *("EPYC-Rome-v4", "EPYC-Rome-v3", "EPYC-Rome-v2", "EPYC-Rome", "EPYC-v4", "EPYC-v3", "EPYC-IBPB", "EPYC"),
    *("GraniteRapids-v2", "GraniteRapids", "SapphireRapids-v3", "SapphireRapids-v2", "SapphireRapids"),
    *(f"Icelake-Server-{version}" for version in ("v6", "v5", "v4", "v3", "noTSX")),  # v7 has TSX again
    *(f"Cascadelake-Server-{version}" for version in ("v5", "v4", "noTSX")),
    *(f"Skylake-Server-{version}" for version in ("v5", "v4", "noTSX-IBRS")),
    *("Broadwell-noTSX-IBRS", "Haswell-noTSX-IBRS"),
    *("IvyBridge-IBRS", "SandyBridge-IBRS", "Westmere-IBRS", "Nehalem-IBRS", "Westmere", "Nehalem"),
)
_AMD_FLAGS = (
    *("ibpb", "ibrs", "stibp", "amd-stibp", "stibp-always-on", "amd-ssbd", "virt-ssbd", "amd-psfd"),
    *("auto-ibrs", "lfence-always-serializing", "sbpb", "ibpb-brtype"),
)
MITIGATION_FLAGS = {
    "Intel": (
        *("pcid", "spec-ctrl", "stibp", "ssbd", "md-clear", "flush-l1d", "bhi-ctrl", "rrsba-ctrl"),
        *("arch-capabilities", "ibrs-all", "fb-clear", "rfds-clear", "rdctl-no", "mds-no", "taa-no"),
        *("sbdr-ssdp-no", "fbsdp-no", "psdp-no", "pbrsb-no", "gds-no", "rfds-no"),
    ),
    "AMD": _AMD_FLAGS,
    "Hygon": _AMD_FLAGS,
}
"""By vendor, the flags with which a guest mitigates CPU flaws, or learns that it need not.

Named models lack many of them: see "Important CPU features" in QEMU's docs/system/cpu-models-x86.rst.inc.
"""
# Flags are part of a VM's `cpu_model`. So an earlier release keeps them on record, and refuses to run the VM.
_FLAG = ",+"
# libvirt describes a host's CPU by a model of the same vendor. Intel's models have no common prefix.
_VENDORS = {"AMD": ("EPYC", "Opteron", "athlon", "phenom", "AMD"), "Hygon": ("Dhyana", "Hygon")}


class Platform(msgspec.Struct, frozen=True, omit_defaults=True):
    """One host's `cpu_models`, by libvirt's names, its newest `machine` type, and its `lans`.

    `processor` identifies the physical CPU; `accel` is kvm, tcg or `BARE_METAL`. An empty `machine` means
    that the platform is unknown: such a host accepts every CPU model and machine type.

    `driver` names a hypervisor other than libvirt. It is part of the machine type of its VMs, `DRIVER:TYPE`.
    `features` are those of `lucos.model.vm.features` that its hypervisor has; None means all.
    `cpu_flags` are the `MITIGATION_FLAGS` that it offers; None in a record of an earlier release.
    `cpus` and `memory_mib` are what a bare-metal hypervisor has for guests; otherwise 0.
    """

    cpu_models: tuple[str, ...] = ()
    processor: str = ""
    machine: str = ""
    accel: str = ""
    lans: tuple[str, ...] = ()
    driver: str = ""
    features: tuple[str, ...] | None = None
    cpu_flags: tuple[str, ...] | None = None
    cpus: int = 0
    memory_mib: int = 0

    @property
    def vendor(self) -> str:
        """The CPU vendor that guests see, whatever their CPU model; "" under emulation, or if unknown."""
        return _vendor(self.processor) if self.accel in ("kvm", BARE_METAL) else ""

    def shows_processor(self, cpu_model: str) -> bool:
        """Whether a guest with this CPU model sees the physical CPU."""
        return cpu_model == HOST_CPU or (not cpu_model and self.accel == BARE_METAL)

    def keeps(self, machine: str) -> str:
        """The machine type for a guest that boots here: `machine`, or "" if it belongs to another driver."""
        return machine if split_machine(machine)[0] == self.driver else ""

    def lacks(
        self, cpu_model: str, machine: str, processor: str = "", lans: Iterable[str] = (), vendor: str = ""
    ) -> str:
        """The first requirement of the guest that this host cannot meet; "" if there is none.

        `processor` is the CPU of the guest's current host. It matters only if the guest sees it. `vendor`
        is the CPU vendor of the host that the guest's memory comes from: a kernel selects vendor-specific
        code at boot.
        """
        for lan in lans:
            if lan not in self.lans:
                return f"the LAN {lan}"
        if not self.machine:
            return ""
        if machine and (driver := split_machine(machine)[0]) != self.driver:
            return f"the hypervisor {driver or 'libvirt'}"
        if vendor and self.vendor not in ("", vendor):
            return f"a processor from {vendor}"
        if self.shows_processor(cpu_model) and processor not in ("", self.processor):
            return f"the processor {processor}"
        model, flags = split_cpu(cpu_model)
        if model not in ("", HOST_CPU, *self.cpu_models):
            return f"the CPU model {model}"
        for flag in flags:
            if flag not in (self.cpu_flags or ()):
                return f"the CPU flag {flag}"
        if machine and _version(machine) > _version(self.machine):
            return f"the machine type {machine}"
        return ""


def shared(here: Platform, others: Iterable[Platform]) -> tuple[str, str]:
    """The best CPU model, with flags, and the newest machine type that this host shares with the others.

    Guests cannot migrate to hosts with another driver or accelerator. Nor do they migrate between CPU
    vendors, so only hosts of the same vendor count for the model.
    """
    everybody = [here, *others]
    platforms = [each for each in everybody if (each.driver, each.accel) == (here.driver, here.accel)]
    alike = [each for each in platforms if each.vendor == here.vendor]
    models = set.intersection(*(set(each.cpu_models) for each in alike))
    best = next((model for model in _RANKED if model in models), "")
    if best:
        flags = set.intersection(*(set(each.cpu_flags or ()) for each in alike))
        best = _FLAG.join((best, *sorted(flags)))
    machine = min((platform.machine for platform in platforms), key=_version)
    return best, f"{here.driver}:{machine}" if here.driver else machine


def split_cpu(cpu_model: str) -> tuple[str, list[str]]:
    """The model and the flags of `EPYC,+ibpb,+virt-ssbd`."""
    model, *flags = cpu_model.split(_FLAG)
    return model, flags


def split_machine(machine: str) -> tuple[str, str]:
    """The driver in a VM's machine type, "" for libvirt, and the type as that driver knows it."""
    driver, _, plain = machine.rpartition(":")
    return driver, plain


def _vendor(processor: str) -> str:
    return next(
        (name for name, models in _VENDORS.items() if processor.startswith(models)), processor and "Intel"
    )


def _version(machine: str) -> tuple[int, ...]:
    """The version of a machine type: (10, 0) for pc-i440fx-10.0."""
    return tuple(int(part) for part in machine.rpartition("-")[2].split(".") if part.isdecimal())

"""Pending changes: the difference between a VM's record and the spec on its host. A cold start ends them."""

from __future__ import annotations

from collections.abc import Iterable

from msgspec.structs import replace

from lucos.environments.vefile.spec_diff import spec_changes
from lucos.model import HOST_CPU, Hardware, Instance, Platform, VmSpec, VmState
from lucos.model.ve.changes import Change, When
from lucos.model.vm.features import unusual
from lucos.model.vm.fields import VM_FIELDS, Changes
from lucos.model.vm.hardware import COLD_BUSES, TUNING
from lucos.model.vm.limits import MEMORY_STEP_MIB
from lucos.model.vm.nics import slots_by_mac

_NICS = ("lan", "cards", "interface")
_FIXED = tuple(name for name, when in VM_FIELDS.items() if when is Changes.RESTART and name not in _NICS)
_GROWING = {"cpu": ("cpu_max", 1), "memory_mib": ("memory_max_mib", MEMORY_STEP_MIB)}
MAY_BE_PENDING = (*_GROWING, *_FIXED, *_NICS, "disk_gib", "disks", "cdroms", "limits")


def pending_changes(running: VmSpec, wanted: VmSpec) -> tuple[Change, ...]:
    if running.adopted or all(getattr(running, name) == getattr(wanted, name) for name in MAY_BE_PENDING):
        return ()
    if running.hardware != wanted.hardware:
        wanted = replace(wanted, hardware=_next_hardware(running.hardware, wanted.hardware))
        running = replace(running, hardware=running.hardware.settled())
    found = spec_changes(running, _with_choices_of(running, wanted), MAY_BE_PENDING)
    return tuple(replace(change, when=When.REBOOT) for _, change in found.values())


def _next_hardware(running: Hardware, wanted: Hardware) -> Hardware:
    """The settled `running` hardware, with the values that the file is known to have set or dropped."""
    # If the image adds a value, the host fills in all fields. Images never set network boot or tuning.
    all_from_file = None in (running.firmware, running.tpm, running.machine, running.clock)
    from_file = (
        key for key in unusual(running.chosen()) if all_from_file or key in ("network_boot", *TUNING)
    )
    return replace(running.settled(), **dict.fromkeys(from_file) | wanted.chosen())


def _with_choices_of(running: VmSpec, wanted: VmSpec) -> VmSpec:
    """Fill in what the file leaves to the image and the host. Disk sizes are minimums."""
    named_model = "" if "cpu_model" in wanted.unset else wanted.cpu_model
    sizes_gib = {disk.name: disk.size_gib for disk in running.disks}
    return replace(
        wanted,
        image=(wanted.fresh and wanted.image) or running.image,
        cpu_model=named_model or ("" if running.cpu_model == HOST_CPU else running.cpu_model),
        uuid=running.uuid and (wanted.uuid or running.uuid),
        cdroms=wanted.cdroms and (running.cdroms or wanted.cdroms),
        disk_gib=wanted.disk_gib if wanted.fresh else max(running.disk_gib, wanted.disk_gib),
        disks=tuple(replace(d, size_gib=max(d.size_gib, sizes_gib.get(d.name, 0))) for d in wanted.disks),
    )


def as_booted(running: VmSpec, wanted: VmSpec) -> VmSpec:
    """`wanted` with the virtual hardware of `running`. Saved memory resumes only on that hardware."""
    spec = _with_fields(wanted, running, (*_GROWING, *_FIXED, "machine", "lan", "cards"))
    nic, attached = running.interface, {disk.name for disk in running.disks}
    if nic and wanted.interface:
        nic = replace(nic, allow=wanted.interface.allow, hosts=wanted.interface.hosts)
    return replace(
        spec.with_grants_of(wanted),
        uuid=running.uuid or wanted.uuid,
        interface=nic,
        # A NIC keeps its firewall until the NIC is gone.
        lan_allow=wanted.lan_allow if wanted.lan_names else running.lan_allow,
        cdroms=running.cdroms and (wanted.cdroms or ("",) * len(running.cdroms)),
        disks=tuple(disk for disk in wanted.disks if disk.name in attached),
    )


def live_spec(running: Instance, wanted: VmSpec, platform: Platform) -> VmSpec:
    """The part of `wanted` that the VM's host can apply now."""
    if running.state is VmState.SLEEPING:
        return running.spec
    spec = replace(as_booted(running.spec, wanted), vendor=running.spec.vendor)
    if not why_nics_stay(running, wanted, platform):
        spec = _with_fields(spec, wanted, (*_NICS, "lan_allow"))
    if why_no_hotplug(running, platform):
        return _with_fields(spec, running.spec, ("disk_gib", "disks"))
    live = [field for field in (*_GROWING, "disks") if not why_not_live(field, running, wanted, platform)]
    return replace(_with_fields(spec, wanted, live), disk_gib=max(running.spec.disk_gib, wanted.disk_gib))


def why_nics_stay(running: Instance, wanted: VmSpec, platform: Platform) -> str:
    """Why the VM's NICs cannot be hot-plugged; else "". The guest may still decline."""
    if running.spec.hardware.boots_from_network:
        return "the NICs are boot devices"
    if (running.spec.nic_slots, slots_by_mac(running.spec)) != (wanted.nic_slots, slots_by_mac(wanted)):
        return "slots are assigned at boot"
    if lacking := {*wanted.lan_names} - {*platform.lans, *running.spec.lan_names}:
        return f"its host lacks the LAN {min(lacking)}"
    return why_no_hotplug(running, platform)


def why_no_hotplug(running: Instance, platform: Platform) -> str:
    if running.state is not VmState.RUNNING:
        return f"the VM is {'suspended' if running.state is VmState.SLEEPING else running.state}"
    return platform.driver and f"the hypervisor {platform.driver} has no hotplug"


def why_not_live(field: str, running: Instance, wanted: VmSpec, platform: Platform) -> str:
    """Why this VM cannot get the CPUs, memory, disks or NICs that others get while they run; else ""."""
    if field in _NICS:
        return why_nics_stay(running, wanted, platform)
    if field == "disks" and (bus := running.spec.hardware.settled().disk_bus) in COLD_BUSES:
        return f"{COLD_BUSES[bus]} has no hotplug"
    if field not in _GROWING:
        return why_no_hotplug(running, platform) if field in ("disks", "disk_gib", "limits") else ""
    maximum, step = _GROWING[field]
    was, amount, most = getattr(running.spec, field), getattr(wanted, field), getattr(running.spec, maximum)
    if amount < was:
        return "a running VM cannot shrink"
    if field == "cpu" and platform.accel == "tcg":
        return "without KVM, a running VM gets no more CPUs"
    if amount > most:
        return f"the VM started with {maximum} {most}" if most else f"a VM with {maximum} grows while it runs"
    if (amount - was) % step:
        return f"a running VM grows in steps of {step} MiB"
    return why_no_hotplug(running, platform)


def _with_fields(spec: VmSpec, source: VmSpec, fields: Iterable[str]) -> VmSpec:
    return replace(spec, **{field: getattr(source, field) for field in fields})

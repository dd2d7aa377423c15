"""Converts a VM spec to the virtual hardware for the driver program, and rejects unsupported hardware."""

from __future__ import annotations

from collections.abc import Iterator

from msgspec.structs import replace

from lucos.common.errors import Refused
from lucos.disks.guest.cloud_init_seeds import SEED
from lucos.hostnet.links import bridge_of
from lucos.hostnet.taps import lan_bridge, lan_tap, ve_tap
from lucos.hypervisors.command.protocol import Board, Card, Described, Disk
from lucos.hypervisors.common.guest.identity import words_of
from lucos.model import Hardware, VmSpec
from lucos.model.platform import split_machine
from lucos.model.vm.features import FENCING, MIGRATION, features_of, hardware_feature
from lucos.model.vm.hardware import TUNING

# The disk service keeps UEFI variables and TPMs only where libvirt has them. A board has no boot order.
_LIBVIRT_ONLY = ("firmware", "tpm", "network_boot", *TUNING)


def check_buildable(spec: VmSpec, hardware: Hardware, program: Described) -> None:
    """Raise `Refused` for a VM that the program cannot run. `hardware` has its defaults filled in."""
    check_fencing(spec, program)
    offered = features_in(program)
    if lacking := [each for each in features_of(replace(spec, hardware=hardware)) if each not in offered]:
        hint = "change its VE file, or run it on a host with libvirt"
        raise Refused(
            f"{spec.id}: it needs {', '.join(lacking)}, which the hypervisor {program.name} lacks", hint=hint
        )


def check_fencing(spec: VmSpec, program: Described) -> None:
    if spec.leased and program.bare_metal:
        hint = 'set restart = "never", or run it on a host with libvirt'
        raise Refused(f"{spec.id}: it needs {FENCING}, which the hypervisor {program.name} lacks", hint=hint)


def features_in(program: Described) -> tuple[str, ...]:
    offered = ((name, values) for name, values in program.hardware.items() if name not in _LIBVIRT_ONLY)
    hardware = (hardware_feature(name, value) for name, values in offered for value in values)
    return (*hardware, *([MIGRATION] if "memory" in program.abilities else []))


def board_of(spec: VmSpec, disk: str, program: Described) -> Board:
    hardware = spec.hardware.settled().chosen()
    return Board(
        spec.cpu,
        spec.memory_mib,
        spec.cpu_model,
        split_machine(spec.machine)[1] or program.machine_type,
        {name: value for name, value in hardware.items() if name not in _LIBVIRT_ONLY},
        spec.uuid or disk,
        " ".join(words_of(spec)),
        disks_of(spec, disk),
        tuple(_nics(spec)),
    )


def disks_of(spec: VmSpec, disk: str) -> tuple[Disk, ...]:
    seed = (Disk(disk + SEED, read_only=True),) if spec.cloud_init else ()
    return (Disk(disk), *seed, *(Disk(data.life, data.seen_as) for data in spec.disks))


def _nics(spec: VmSpec) -> Iterator[Card]:
    if link := spec.interface:
        yield Card(link.card_mac, ve_tap(link.mac), bridge_of(link.network), link.mtu)
    for lan in spec.links:
        yield Card(lan.mac, lan_tap(lan.mac), lan_bridge(lan.lan)) if lan.lan else Card(lan.mac)

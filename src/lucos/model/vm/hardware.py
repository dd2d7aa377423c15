"""The firmware and devices of a VM. The image supplies the values that the VE file omits."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Annotated, Literal

import msgspec

from lucos.model.ready import ready

Firmware = Literal["bios", "uefi", "secure-boot"]
Machine = Literal["pc", "q35"]
DiskBus = Literal["virtio", "scsi", "sata", "pvscsi", "lsi-sas"]
NicModel = Literal["virtio", "e1000e", "vmxnet3"]
BIOS_ONLY_BUSES = ("pvscsi", "lsi-sas")
"""Debian's OVMF has no drivers for them."""
COLD_BUSES = {"sata": "SATA", "lsi-sas": "LSI SAS", "pvscsi": "PVSCSI"}
"""The buses without hotplug, with their names in messages. A migration loses the hotplug ring of PVSCSI."""
NIC_SLOTS = {"pc": range(3, 32), "q35": range(1, 8192)}
"""The slot numbers that a NIC can have on each machine."""
Clock = Literal["utc", "local"]
System = Literal["windows", "other"]
NetworkBoot = Literal["never", "first", "last"]
Parts = Annotated[int, msgspec.Meta(ge=1, le=255)]
PageSize = Literal["2M", "1G"]
NUMA_NODES_MAX = 16
NumaNodes = Annotated[int, msgspec.Meta(ge=1, le=NUMA_NODES_MAX)]
TUNING = ("dedicated_cores", "huge_pages", "numa_nodes")
"""The fields that bind a VM to its host's cores and memory. No image sets them."""
WINDOWS = {"os": "windows", "disk_bus": "sata", "card_model": "e1000e", "clock": "local"}
"""The default hardware for Windows, which ships without virtio drivers."""
CD_DRIVES = 2
CD_EXPORT = "cd:"
"""Prefix of the export name under which the disk service serves a CD image to QEMU."""


@ready
class Hardware(msgspec.Struct, frozen=True, omit_defaults=True, kw_only=True):
    """The fields have the names that VE files use. None leaves the choice to the image."""

    firmware: Firmware | None = None
    tpm: bool | None = None
    machine: Machine | None = None
    disk_bus: DiskBus | None = None
    card_model: NicModel | None = None
    clock: Clock | None = None
    os: System | None = None
    sockets: Parts | None = None
    threads: Parts | None = None
    network_boot: NetworkBoot | None = None
    dedicated_cores: bool | None = None
    huge_pages: PageSize | None = None
    numa_nodes: NumaNodes | None = None

    @property
    def tuning(self) -> tuple[str, ...]:
        """The fields of `TUNING` that are on."""
        return tuple(name for name in TUNING if getattr(self, name))

    @property
    def boots_from_network(self) -> bool:
        return self.network_boot in ("first", "last")

    @property
    def has_nvram(self) -> bool:
        """Whether the VM has persistent state besides its disks: UEFI variables, or a TPM."""
        return bool(self.tpm) or self.firmware not in (None, "bios")

    def chosen(self) -> dict[str, str | int]:
        """The fields that have a value."""
        return {name: value for name in FIELDS if (value := getattr(self, name)) is not None}

    def settled(self, about: Mapping[str, str] = {}) -> Hardware:
        """A copy with every unset field filled from the image's `about`, or else with the default."""
        # Earlier releases wrote no `os` into images, and a local clock only into those of Windows.
        windows = self.os == "windows" or about.get("clock") == WINDOWS["clock"]
        usual = WINDOWS if windows else {}
        wanted = msgspec.convert({**usual, **about, **self.chosen()}, Hardware, strict=False)
        firmware = wanted.firmware or "bios"
        if firmware == "secure-boot" and self.machine == "pc":
            firmware = "uefi"  # only the image asked for it
        disk_bus, card_model = wanted.disk_bus or "virtio", wanted.card_model or "virtio"
        if disk_bus in BIOS_ONLY_BUSES and firmware != "bios":
            disk_bus = "sata"
        express = firmware != "bios" or disk_bus not in ("virtio", "scsi") or card_model != "virtio"
        return Hardware(
            firmware=firmware,
            tpm=bool(wanted.tpm),
            machine=wanted.machine or ("q35" if express else "pc"),
            disk_bus=disk_bus,
            card_model=card_model,
            clock=wanted.clock or "utc",
            os=wanted.os or "other",
            sockets=wanted.sockets or 1,
            threads=wanted.threads or 1,
            network_boot=wanted.network_boot or "never",
            **{name: getattr(self, name) for name in self.tuning},
        )


FIELDS = Hardware.__struct_fields__

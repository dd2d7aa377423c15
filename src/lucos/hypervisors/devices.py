"""The parts of a domain's XML that depend on the VM's `Hardware`: https://libvirt.org/formatdomain.html"""

from __future__ import annotations

from collections.abc import Iterator

from lucos.images.serving.nvram import places
from lucos.images.uefi import FIRMWARE_FILES
from lucos.model import Hardware

# q35 needs a port for each device: five that any VM may have, and four for hot-plugged disks.
_PORTS = 5 + 4


def machine_type(hardware: Hardware, versioned: str) -> str:
    """QEMU's name of the VM's machine, in the version that `versioned` (pc-i440fx-10.0) has."""
    if hardware.machine == "q35":
        return versioned.replace("i440fx", "q35") or "q35"
    return versioned.replace("q35", "i440fx") if "-" in versioned else "pc"


def loader_xml(hardware: Hardware, uuid: str) -> str:
    if hardware.firmware not in FIRMWARE_FILES:
        return ""
    code, template = FIRMWARE_FILES[hardware.firmware]
    secure = "yes" if hardware.firmware == "secure-boot" else "no"
    variables = places(uuid)[hardware.firmware]
    return (
        f"<loader readonly='yes' secure='{secure}' type='pflash'>{code}</loader>"
        f"<nvram template='{template}'>{variables}</nvram>"
    )


def controllers_xml(hardware: Hardware, disks_and_cards: int) -> Iterator[str]:
    if hardware.machine == "q35":
        yield "<controller type='pci' model='pcie-root'/>"
        yield "<controller type='pci' model='pcie-root-port'/>" * (_PORTS + disks_and_cards)
        # With a tablet, the pointer of a desktop follows that of the viewer.
        yield "<controller type='usb' model='qemu-xhci'/><input type='tablet' bus='usb'/>"
    else:
        yield "<controller type='usb' model='none'/>"
    if hardware.disk_bus == "scsi":
        yield "<controller type='scsi' model='virtio-scsi'/>"
    if hardware.tpm:
        yield "<tpm model='tpm-tis'><backend type='emulator' version='2.0' persistent_state='yes'/></tpm>"

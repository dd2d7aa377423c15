"""The parts of a domain's XML that depend on the VM's `Hardware`: https://libvirt.org/formatdomain.html"""

from __future__ import annotations

from collections.abc import Iterator

from lucos.disks.guest.nvram import places
from lucos.images.uefi import FIRMWARE_FILES
from lucos.model import Hardware
from lucos.model.vm.layout import FIXED_CONTROLLERS

# q35 needs a port for each device: five that any VM may have, and four for hot-plugged disks and NICs.
_PORTS = 5 + 4
_QUEUES_MAX = 8
IO_THREAD = 1
"""The id of the thread that serves a VM's disks, so that they do not wait for QEMU's main loop."""
SCSI_ADAPTERS = {"pvscsi": ("vmpvscsi", 16), "lsi-sas": ("lsisas1068", 8)}
"""libvirt's model for each of these buses, and the targets that guests find on one controller."""

# The Hyper-V enlightenments that QEMU recommends (docs/system/i386/hyperv.rst) and that need no CPU feature.
# evmcs is Intel's, avic needs APIC virtualization, and reenlightenment ties a VM to its TSC frequency.
_ENLIGHTENMENTS = (
    "relaxed",
    "vapic",
    "vpindex",
    "runtime",
    "synic",
    "stimer",
    "frequencies",
    "tlbflush",
    "ipi",
)
# Windows counts the ticks of the RTC, and would lose those that it missed.
_WINDOWS_TIMERS = "<timer name='rtc' tickpolicy='catchup'/><timer name='pit' tickpolicy='delay'/>"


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


def topology_xml(hardware: Hardware, cpus: int) -> str:
    """The CPU topology element. `cpus` includes the vCPUs that may be hot-plugged later."""
    sockets, threads = hardware.sockets or 1, hardware.threads or 1
    return f"<topology sockets='{sockets}' cores='{cpus // (sockets * threads)}' threads='{threads}'/>"


def features_xml(hardware: Hardware, *, kvm: bool) -> Iterator[str]:
    if hardware.firmware == "secure-boot":
        yield "<smm state='on'/>"
    if kvm and hardware.os == "windows":
        features = "".join(f"<{name} state='on'/>" for name in _ENLIGHTENMENTS)
        yield f"<hyperv>{features}<spinlocks state='on' retries='4095'/></hyperv>"


def clock_xml(hardware: Hardware, *, kvm: bool) -> str:
    timers = "<timer name='hpet' present='no'/>"
    if hardware.os == "windows":
        timers += _WINDOWS_TIMERS + ("<timer name='hypervclock' present='yes'/>" if kvm else "")
    return f"<clock offset='{'localtime' if hardware.clock == 'local' else 'utc'}'>{timers}</clock>"


def queues_xml(hardware: Hardware, cpus: int) -> str:
    """The multiqueue element of a virtio NIC: one queue pair per vCPU. Each pair takes a host thread."""
    several = hardware.card_model == "virtio" and cpus > 1
    return f"<driver queues='{min(cpus, _QUEUES_MAX)}'/>" if several else ""


def controllers_xml(hardware: Hardware, disks_and_nics: int) -> Iterator[str]:
    if hardware.machine == "q35":
        yield "<controller type='pci' model='pcie-root'/>"
        yield "<controller type='pci' model='pcie-root-port'/>" * (_PORTS + disks_and_nics)
    # The USB controller of the pc machine is part of its chipset, so it takes no PCI slot from a disk.
    yield f"<controller type='usb' model='{'qemu-xhci' if hardware.machine == 'q35' else 'piix3-uhci'}'/>"
    # A tablet keeps the guest's mouse pointer in sync with the VNC client's.
    yield "<input type='tablet' bus='usb'/>"
    if hardware.disk_bus == "scsi":
        yield f"<controller type='scsi' model='virtio-scsi'><driver iothread='{IO_THREAD}'/></controller>"
    if hardware.disk_bus in SCSI_ADAPTERS:
        model, _ = SCSI_ADAPTERS[hardware.disk_bus]
        for index in range(FIXED_CONTROLLERS[hardware.disk_bus]):
            yield f"<controller type='scsi' index='{index}' model='{model}'/>"
    if hardware.tpm:
        yield "<tpm model='tpm-tis'><backend type='emulator' version='2.0' persistent_state='yes'/></tpm>"

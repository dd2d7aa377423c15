"""Builds a VM's libvirt domain XML. The VmSpec in its metadata is the authoritative record.

The disk service serves the VM's disks over NBD at the same socket path on every host, so the XML stays valid
when the VM moves.
"""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial
from pathlib import Path
from xml.etree import ElementTree
from xml.sax.saxutils import escape, quoteattr

import msgspec

from lucos.actors.ports import MINI_PORT
from lucos.common.errors import InputError
from lucos.disks.guest.cloud_init_seeds import SEED
from lucos.hostnet.links import bridge_of
from lucos.hostnet.taps import lan_bridge, lan_tap, ve_tap
from lucos.hypervisors.common.guest.identity import shown, words_of
from lucos.hypervisors.libvirt.xml.board import board_xml
from lucos.hypervisors.libvirt.xml.hardware import (
    IO_THREAD,
    SCSI_ADAPTERS,
    clock_xml,
    controllers_xml,
    features_xml,
    loader_xml,
    machine_type,
    queues_xml,
    topology_xml,
)
from lucos.hypervisors.libvirt.xml.numa import with_memory_layout
from lucos.hypervisors.libvirt.xml.size import sized
from lucos.model import HOST_CPU, DataDisk, VmSpec, from_json, to_json
from lucos.model.platform import split_cpu
from lucos.model.vm.hardware import CD_EXPORT
from lucos.model.vm.layout import DRIVE_LETTERS, disk_name, layout_of
from lucos.model.vm.slot import Slot

METADATA_URI = "urn:lucos:vm:1"
METADATA_KEY = "lucos"
GUEST_PORT = MINI_PORT
# The cache for one guest's translated code. QEMU's default under emulation is a gigabyte.
_TB_CACHE = "<tcg><tb-cache unit='MiB'>32</tb-cache></tcg>"
# From 2 MiB on, video memory takes a whole huge page of the host. A VM too small for a desktop gets less.
_DESKTOP_MIB = 256

# How long a guest's I/O waits for a restarting disk service. Then it fails and QEMU pauses the guest.
# libvirt before 9.2 ignores this, so there it pauses at once.
_DISK_RETURNS_S = 300

FIRST_DISK = "vda"
DATA_DEVICES = [f"vd{letter}" for letter in DRIVE_LETTERS]
_CD_DRIVES = ("sde", "sdf")
_FIRST_WWN = 0x3525_4001_0000_0000  # locally assigned

# How often guests report their memory.
BALLOON_PERIOD_S = 10

# QEMU would prepare 31 serial ports, and poll two queues for each whenever it wakes.
_DOMAIN = """\
<domain type={type}>
  <name>{name}</name>
  <uuid>{uuid}</uuid>
  <metadata>{metadata}</metadata>
  <memory unit='MiB'>{memory_mib}</memory>
  <vcpu>{cpu}</vcpu>
  <iothreads>1</iothreads>
  <os>
    <type arch='x86_64' machine='{machine}'>hvm</type>{loader}
    <smbios mode='sysinfo'/>
  </os>
  <sysinfo type='smbios'><system><entry name='serial'>{words}</entry></system></sysinfo>
  <features><acpi/>{features}</features>
  {processor}
  {clock}
  <on_poweroff>destroy</on_poweroff>
  <on_reboot>restart</on_reboot>
  <on_crash>destroy</on_crash>
  <pm><suspend-to-mem enabled='no'/><suspend-to-disk enabled='no'/></pm>
  <devices>
{disks}{interface}    {controllers}
    <controller type='virtio-serial' index='0' ports='4'/>
    <serial type='pty'><log file={console_log} append='on'/></serial>
    <channel type='unix'><source mode='bind'/><target type='virtio' name='{port}'/></channel>
    <panic model='isa'/>
    <channel type='unix'><source mode='bind'/><target type='virtio' name='org.qemu.guest_agent.0'/></channel>
    <graphics type='vnc'><listen type='none'/></graphics>
    <video><model type='vga' vram='{video_kib}'/></video>
    <rng model='virtio'><backend model='random'>/dev/urandom</backend></rng>
    <memballoon model='virtio' freePageReporting='on'><stats period='{balloon_s}'/></memballoon>
  </devices>
{board}</domain>
"""

_DISK = """\
    <disk type='network' device='disk'>
      <driver name='qemu' type='raw' cache='none' discard='unmap' error_policy='stop' rerror_policy='stop'\
{thread}/>
      {source}
      <target dev='{device}' bus='{bus}'/>{more}
    </disk>
"""
_CDROM = """\
    <disk type='{kind}' device='cdrom'>
      <driver name='qemu' type='raw'/>{source}<target dev='{device}' bus='sata'/><readonly/>{boot}
    </disk>
"""
# The boot ROM of a NIC would slow every boot.
_NO_ROM = "<rom enabled='no'/>"
_INTERFACE = """\
    <interface type='bridge'>
      <source bridge='{bridge}'/><target dev='{tap}'/><mac address='{mac}'/>{mtu}
      <model type='{model}'/>{queues}{boot}
    </interface>
"""
_UNPLUGGED = """\
    <interface type='ethernet'>
      <mac address='{mac}'/><model type='{model}'/><rom enabled='no'/><link state='down'/>
    </interface>
"""


def domain_xml(
    spec: VmSpec, uuid: str, accel: str, console_log: Path, disks_socket: Path, *, cores: bool = True
) -> str:
    """The XML of a domain that boots `spec`. `uuid` names both domain and disk. `accel` is kvm or tcg.

    Without `cores`, each CPU is a socket.
    """
    kvm, hardware, cpus = accel == "kvm", spec.hardware.settled(), max(spec.cpu, spec.cpu_max)
    if not cores:
        hardware = msgspec.structs.replace(hardware, sockets=cpus, threads=1)
    disks = [_disk_xml(uuid, FIRST_DISK, hardware.disk_bus, disks_socket, _boot_xml(spec, FIRST_DISK))]
    machine = machine_type(hardware, spec.machine)
    spec = msgspec.structs.replace(spec, machine=spec.machine and machine, leases=())  # DHCP will run again
    if spec.cloud_init:
        # SATA has no read-only disks.
        disks.append(_disk_xml(f"{uuid}{SEED}", "vdb", "virtio", disks_socket, "<readonly/>"))
    layout = layout_of(spec)
    for data, free in zip(spec.disks, DATA_DEVICES, strict=False):
        device = drive_device(layout[disk_name(data)]) or free
        disks.append(data_disk_xml(data, device, disks_socket, hardware.disk_bus))
    cds = [cdrom_xml(spec, drive, image, disks_socket) for drive, image in enumerate(spec.cdroms)]
    nics = list(nics_xml(spec))
    xml = _DOMAIN.format(
        type=quoteattr("kvm" if kvm else "qemu"),
        name=escape(spec.id),
        uuid=uuid,
        metadata=metadata_xml(spec).replace("<vm>", f"<vm xmlns='{METADATA_URI}'>"),
        memory_mib=spec.memory_mib,
        cpu=spec.cpu,
        machine=escape(machine, {"'": ""}),
        loader=loader_xml(hardware, uuid),
        clock=clock_xml(hardware, kvm=kvm),
        controllers="".join(controllers_xml(hardware, len(disks) + len(nics))),
        processor=_cpu_xml(spec.cpu_model, topology_xml(hardware, cpus)),
        words=escape(" ".join(words_of(spec))),
        disks="".join(disks + cds),
        features="".join(features_xml(hardware, kvm=kvm)) + ("" if kvm else _TB_CACHE),
        console_log=quoteattr(str(console_log)),
        board=board_xml(spec.uuid, spec.generation_id or ""),
        port=GUEST_PORT,
        interface="".join(nics),
        video_kib=8192 if spec.memory_mib >= _DESKTOP_MIB else 1024,
        balloon_s=BALLOON_PERIOD_S,
    )
    return with_memory_layout(sized(xml, spec), spec)


def data_disk_xml(disk: DataDisk, device: str, disks_socket: Path, bus: str | None = None) -> str:
    """The XML of a data disk. Guests find it at /dev/disk/by-id/virtio-NAME."""
    return _disk_xml(disk.life, device, bus, disks_socket, f"<serial>{escape(disk.seen_as)}</serial>")


def cdrom_xml(spec: VmSpec, drive: int, image: str, disks_socket: Path) -> str:
    """The XML of CD drive 0 or 1. The firmware boots from drive 0 if the disk is not bootable."""
    return _CDROM.format(
        kind="network" if image else "file",
        source=_source_xml(CD_EXPORT + image, disks_socket) if image else "",
        device=_CD_DRIVES[drive],
        boot=_boot_xml(spec, _CD_DRIVES[drive]),
    )


def _boot_xml(spec: VmSpec, device: str) -> str:
    """The boot order element of a drive, or of the NIC with that MAC address; "" if it is no boot device."""
    drives, nics = [FIRST_DISK, _CD_DRIVES[0]], [link.mac for link in spec.links if link.lan]
    order = {"first": nics + drives, "last": drives + nics}.get(spec.hardware.network_boot or "", drives)
    return f"<boot order='{order.index(device) + 1}'/>" if device in order else ""


def _disk_xml(export: str, device: str, bus: str | None, socket: Path, more: str) -> str:
    bus = bus or "virtio"
    if bus in SCSI_ADAPTERS:
        bus, more = "scsi", more + _scsi_target_xml(bus, device)
    # On SCSI the controller has the thread. SATA cannot have one.
    thread = f" iothread='{IO_THREAD}'" if bus == "virtio" else ""
    return _DISK.format(source=_source_xml(export, socket), device=device, bus=bus, thread=thread, more=more)


def _scsi_target_xml(bus: str, device: str) -> str:
    """libvirt would give each disk a LUN, but these controllers have one disk per target."""
    position = [FIRST_DISK, *DATA_DEVICES].index(device)
    controller, target = divmod(position, SCSI_ADAPTERS[bus][1])
    # The WWN is the disk's SAS address, without which Linux ignores it.
    wwn = f"<wwn>{_FIRST_WWN + position:x}</wwn>" if bus == "lsi-sas" else ""
    return f"{wwn}<address type='drive' controller='{controller}' bus='0' target='{target}' unit='0'/>"


def _source_xml(export: str, socket: Path) -> str:
    host = f"<host transport='unix' socket={quoteattr(str(socket))}/><reconnect delay='{_DISK_RETURNS_S}'/>"
    return f"<source protocol='nbd' name={quoteattr(export)}>{host}</source>"


def data_devices(xml: str) -> dict[str, ElementTree.Element]:
    """The data disks in a running domain's XML, by name."""
    disks = ElementTree.fromstring(xml).iterfind("devices/disk")
    return {name: disk for disk in disks if (name := disk.findtext("serial", ""))}


def device_of(disk: ElementTree.Element) -> str:
    """The disk's device name in the domain, such as vdc."""
    target = disk.find("target")
    return "" if target is None else target.get("dev", "")


def drive_device(slot: Slot) -> str:
    """The device name that puts a data disk in this slot; "" for a virtio disk, which may have any."""
    return DATA_DEVICES[slot.number] if slot.bus == "drive" else ""


def free_device(xml: str) -> str:
    """The next free device name for a data disk."""
    taken = set(map(device_of, ElementTree.fromstring(xml).iterfind("devices/disk")))
    return next(device for device in DATA_DEVICES if device not in taken)


def _cpu_xml(cpu_model: str, topology: str) -> str:
    model, flags = split_cpu(cpu_model)
    if model == HOST_CPU:
        return f"<cpu mode='host-model'>{topology}</cpu>"
    known = f"<model fallback='forbid'>{escape(model)}</model>"
    known += "".join(f"<feature policy='require' name={quoteattr(flag)}/>" for flag in flags)
    return f"<cpu mode='custom' match='exact'>{known}{topology}</cpu>" if model else f"<cpu>{topology}</cpu>"


def mac_of_device(nic: ElementTree.Element) -> str:
    return nic.findall("mac")[0].attrib["address"]


def nics_xml(spec: VmSpec) -> Iterator[str]:
    hardware, cpus = spec.hardware.settled(), max(spec.cpu, spec.cpu_max)
    model = hardware.card_model
    nic = partial(_INTERFACE.format, model=model, queues=queues_xml(hardware, cpus))
    if link := spec.interface:
        mtu = f"<mtu size='{link.mtu}'/>"
        yield nic(
            bridge=bridge_of(link.network), tap=ve_tap(link.mac), mac=link.card_mac, mtu=mtu, boot=_NO_ROM
        )
    for lan in spec.links:
        if lan.lan:
            boot = _boot_xml(spec, lan.mac) or _NO_ROM
            yield nic(bridge=lan_bridge(lan.lan), tap=lan_tap(lan.mac), mac=lan.mac, mtu="", boot=boot)
        else:
            yield _UNPLUGGED.format(mac=lan.mac, model=model)


def metadata_xml(spec: VmSpec) -> str:
    """The element that carries the spec in the domain's metadata; libvirt itself adds the namespace."""
    return f"<vm>{escape(to_json(shown(spec)).decode())}</vm>"


def spec_of_metadata(element: str) -> VmSpec:
    """The spec of a metadata element as libvirt returns it; raises `InputError` when it is not ours."""
    return from_json((ElementTree.fromstring(element).text or "").encode(), VmSpec)


def spec_of_domain(xml: str) -> VmSpec | None:
    """The spec of a whole domain description; None for a domain that is not one of ours."""
    element = ElementTree.fromstring(xml).find(f"metadata/{{{METADATA_URI}}}vm")
    return None if element is None else from_json((element.text or "").encode(), VmSpec)


def uuid_of_domain(xml: str) -> str:
    return ElementTree.fromstring(xml).findtext("uuid", "")


def guest_socket(xml: str) -> str:
    """Path of the running domain's guest port, as libvirtd sees it."""
    for channel in ElementTree.fromstring(xml).iterfind("devices/channel"):
        target, source = channel.find("target"), channel.find("source")
        if target is not None and target.get("name") == GUEST_PORT and source is not None:
            return source.get("path", "")
    raise InputError(f"the domain has no port {GUEST_PORT}")


def serial_pty(xml: str) -> str:
    """Path of the running domain's serial line."""
    source = ElementTree.fromstring(xml).find("devices/serial[@type='pty']/source")
    if source is None or not source.get("path"):
        raise InputError("the domain has no serial line")
    return source.get("path", "")

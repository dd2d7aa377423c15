"""Changes to a running VM: its size, its limits, its NICs, its CDs and its disks."""

from __future__ import annotations

import time
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from xml.etree import ElementTree

import msgspec

from lucos.actors.disks import Attachment
from lucos.actors.ports import RunCommand, SetSpec
from lucos.common.errors import LucError, Refused
from lucos.common.retries import Attempts
from lucos.hypervisors.cloud_init import live_script
from lucos.hypervisors.common.checkpoints import Checkpoints
from lucos.hypervisors.common.guest.commands import Commands
from lucos.hypervisors.common.spec_changes import SpecChanges
from lucos.hypervisors.disk_client import Disks
from lucos.hypervisors.libvirt.connection import libvirt
from lucos.hypervisors.libvirt.domains import Call, Domains
from lucos.hypervisors.libvirt.guest.agent import has_agent
from lucos.hypervisors.libvirt.xml import size
from lucos.hypervisors.libvirt.xml.addresses import in_slot, slots_in
from lucos.hypervisors.libvirt.xml.domain import (
    FIRST_DISK,
    cdrom_xml,
    data_devices,
    data_disk_xml,
    device_of,
    drive_device,
    free_device,
    mac_of_device,
    nics_xml,
)
from lucos.hypervisors.libvirt.xml.hardware import IO_THREAD
from lucos.model import DataDisk, VmSpec
from lucos.model.vm.data_disk import disk_bytes
from lucos.model.vm.hardware import COLD_BUSES
from lucos.model.vm.layout import Layout, disk_name, layout_of, nic_name, with_slots_of
from lucos.model.vm.nics import nics_of, with_nics_of
from lucos.storage import protocol

_SCRIPT_TIMEOUT_S, _ROLLBACK_TIMEOUT_S = 200.0, 60.0
"""Their sum stays below `timeouts.STANDSTILL_S`, so that a slow guest gets a pending change."""


class NicChange:
    """One change from the `running` spec to the `wanted` spec."""

    def __init__(self, call: Call, commands: Commands, running: VmSpec, wanted: VmSpec) -> None:
        self._call, self._commands = call, commands
        self._vm, self._running, self._wanted = running.id, running, wanted

    async def apply(self) -> str:
        """Change all NICs, or none. Returns why the VM keeps its old NICs, or ""."""
        vm, running, wanted = self._vm, self._running, self._wanted
        await self._call(vm, lambda d: d.check_runs(vm, "NICs change while the VM runs, or when it starts"))
        is_cloud = bool(running.cloud_init and wanted.cloud_init)
        configures = is_cloud and await self._call(vm, lambda d: has_agent(d.find(vm)))
        if is_cloud and not configures and _settings(wanted) - _settings(running):
            return "its guest is booting, or runs no qemu-guest-agent; hotplug needs that package"
        plugged = False
        try:
            await self._plug(
                msgspec.structs.replace(with_nics_of(wanted, running), slots=wanted.slots or running.slots)
            )
            plugged = True
            if configures:
                await self._configure(wanted, _SCRIPT_TIMEOUT_S)
        except LucError as error:
            await self._plug(running)
            if plugged:
                with suppress(LucError):  # the next cold start configures the guest
                    await self._configure(running, _ROLLBACK_TIMEOUT_S)
            return error.message
        await self._call(vm, lambda d: d.set_nics(wanted))
        return ""

    async def _plug(self, spec: VmSpec) -> None:
        """Compares with the domain, as an interrupted change leaves devices that no spec has."""
        wanted = {_wiring(ElementTree.fromstring(xml)): xml for xml in nics_xml(spec)}
        present = await self._call(self._vm, self._devices)
        for wiring in present.keys() - wanted.keys():
            await self._call(self._vm, partial(self._detach, present[wiring]))
            async for _ in Attempts(_POLL_S, _UNPLUG_TIMEOUT_S):
                if wiring not in await self._call(self._vm, self._devices):
                    break
            else:
                raise Refused(f"its guest does not release the NIC {wiring[0]}")
        for wiring, xml in wanted.items():
            if wiring not in present:
                await self._call(self._vm, partial(self._attach, spec, wiring[0], xml))

    async def _configure(self, spec: VmSpec, timeout_s: float) -> None:
        if script := live_script(spec):
            ran = await self._commands.run(RunCommand(0, self._vm, script, 0, timeout_s, shell="sh"))
            if ran.code != 0:
                why = "it timed out" if ran.code is None else ran.err_tail or f"exit code {ran.code}"
                raise Refused(f"its guest did not apply the network settings: {why}")

    def _devices(self, domains: Domains) -> dict[tuple[str, str], str]:
        devices = ElementTree.fromstring(domains.xml(self._vm)).iterfind("devices/interface")
        return {_wiring(device): ElementTree.tostring(device, "unicode") for device in devices}

    def _attach(self, spec: VmSpec, mac: str, xml: str, domains: Domains) -> None:
        xml = in_slot(xml, _layout_for(spec, domains)[nic_name(spec, mac)], domains.xml(self._vm))
        domains.find(self._vm).attachDeviceFlags(xml, libvirt().VIR_DOMAIN_AFFECT_LIVE)

    def _detach(self, xml: str, domains: Domains) -> None:
        domains.find(self._vm).detachDeviceFlags(xml, libvirt().VIR_DOMAIN_AFFECT_LIVE)


def _layout_for(wanted: VmSpec, domains: Domains) -> Layout:
    """The recorded slots, unless the domain has other devices in them."""
    running, present = domains.spec_of(wanted.id), slots_in(domains.xml(wanted.id), wanted)
    wanted = msgspec.structs.replace(wanted, hardware=running.hardware)
    return layout_of(
        with_slots_of(wanted, wanted, msgspec.structs.replace(running, slots=(*present.items(),)))
    )


def _wiring(device: ElementTree.Element) -> tuple[str, str]:
    """A NIC's MAC address and bridge."""
    return mac_of_device(device), "".join(source.get("bridge", "") for source in device.iterfind("source"))


def _settings(spec: VmSpec) -> set[object]:
    return {(nic.mac, nic.addresses, nic.gateway) for nic in nics_of(spec) if nic.network != ""}


_UNPLUG_TIMEOUT_S, _POLL_S = 12.0, 0.2
# Debian leaves new CPUs and memory offline, and its kernel needs a moment to find them.
_SWITCH_ON = """cd /sys/devices/system && for pause in 0 1 4 10; do
    sleep $pause; for switch in cpu/cpu*/online memory/memory*/online; do echo 1 >$switch; done
done"""


def _enlarge(wanted: VmSpec, domains: Domains) -> VmSpec:
    """Give a VM more CPUs and memory. Update its record after each step, as the next one may fail."""
    for field, add in (("cpu", size.add_cpus), ("memory_mib", size.add_memory)):
        if (amount := getattr(wanted, field)) > getattr(domains.spec_of(wanted.id), field):
            add(domains.find(wanted.id), amount)
            domains.amend(wanted.id, **{field: amount})
    return domains.spec_of(wanted.id)


def _limit(wanted: VmSpec, domains: Domains) -> VmSpec:
    size.limit(domains.find(wanted.id), domains.spec_of(wanted.id).limits, wanted.limits)
    return domains.amend(wanted.id, limits=wanted.limits)


class Hotplug(SpecChanges):
    """Changes running VMs. `ask` sends a command to a guest. QEMU reaches the disk service at `socket`."""

    def __init__(
        self,
        call: Call,
        ask: Callable[[str, str, float], Awaitable[str]],
        disks: Disks,
        checkpoints: Checkpoints,
        socket: Path,
        commands: Commands,
    ) -> None:
        super().__init__(call, ask, disks)
        self._call: Call = call
        self._checkpoints = checkpoints
        self._socket = socket
        self._commands = commands

    async def _change_nics(self, known: VmSpec, wanted: VmSpec) -> str:
        return await NicChange(self._call, self._commands, known, wanted).apply()

    async def _change(self, request: SetSpec, known: VmSpec, spec: VmSpec) -> None:
        """Apply a new spec to a VM. What cannot change while the VM runs stays as it is."""
        vm = spec.id
        disks, wanted = {disk.name: disk for disk in known.disks}, {disk.name for disk in spec.disks}
        if (bus := known.hardware.settled().disk_bus) in COLD_BUSES and disks.keys() != wanted:
            raise Refused(
                f"{vm} has {COLD_BUSES[bus]} disks, which cannot be attached or detached while it runs",
                hint=f"luc stop {vm}",
            )
        if spec.limits != known.limits:  # first, as a host may refuse them
            known = await self._call(vm, partial(_limit, spec))
        if spec.cdroms != known.cdroms:
            known = await self._call(vm, partial(self._change_cds, spec))
        if not known.adopted and (spec.cpu > known.cpu or spec.memory_mib > known.memory_mib):
            await self._check_runs(vm, "CPUs and memory can be added")
            known = await self._call(vm, partial(_enlarge, spec))
            with suppress(LucError):  # the guest has no agent, or is no Linux
                await self._commands.run(RunCommand(0, vm, _SWITCH_ON, 0, 0.0))
        if spec.disk_gib > known.disk_gib:
            disk = await self._call(vm, lambda d: d.uuid(vm))
            await self._grow(vm, disk, FIRST_DISK, spec.disk_gib)
        known = await self._replicate(known, spec)
        if disks.keys() != wanted:
            await self._check_runs(vm, "disks can be attached or detached")

        async def note() -> None:
            await self._call(vm, lambda d: d.amend(vm, disks=tuple(disks.values())))

        for name in disks.keys() - wanted:
            await self._unplug(vm, disks[name])
            del disks[name]
            await note()
        for data in spec.disks:
            name = data.name
            if name not in disks:
                with self._disks.promise(known, request.volumes, [data.kept]) as volumes:
                    disks[name] = await self._plug(vm, data, volumes[data.kept], spec)
                    await note()
            elif data.size_gib > disks[name].size_gib:
                device = device_of((await self._devices(vm))[disks[name].seen_as])
                await self._grow(vm, disks[name].life, device, data.size_gib)
                disks[name] = msgspec.structs.replace(disks[name], size_gib=data.size_gib)
            disks[name] = msgspec.structs.replace(disks[name], pool=data.pool)
        spec = msgspec.structs.replace(spec, disks=tuple(disks.values()), cdroms=known.cdroms)
        if spec.disks != known.disks:
            await self._call(vm, partial(_limit, spec))
        await self._call(vm, lambda d: d.set_spec(vm, spec))

    def _change_cds(self, wanted: VmSpec, domains: Domains) -> VmSpec:
        """Insert the wanted CDs and empty the drives that have none. Return the updated spec."""
        vm, cds = wanted.id, [*domains.spec_of(wanted.id).cdroms]
        flags = libvirt().VIR_DOMAIN_AFFECT_LIVE | libvirt().VIR_DOMAIN_DEVICE_MODIFY_FORCE
        for drive, image in enumerate(wanted.cdroms[: len(cds)] or [""] * len(cds)):
            if (cd := self._disks.cd(image)) != cds[drive]:
                domain = domains.running(vm, "CDs change while a VM runs or is stopped")
                domain.updateDeviceFlags(cdrom_xml(domains.spec_of(vm), drive, cd, self._socket), flags)
                cds[drive] = cd
                domains.amend(vm, cdroms=tuple(cds))
        return domains.spec_of(vm)

    async def _check_runs(self, vm: str, what: str) -> None:
        await self._call(vm, lambda d: d.running(vm, f"{what} only while the VM runs, or when it starts"))

    async def _devices(self, vm: str) -> dict[str, ElementTree.Element]:
        return data_devices(await self._call(vm, lambda d: d.xml(vm)))

    async def _plug(self, vm: str, disk: DataDisk, how: Attachment, spec: VmSpec) -> DataDisk:
        """Attach a data disk, or raise without having done so."""
        here = await self._call(vm, lambda _: self._disks.plug(disk, how, spec))

        def attach(domains: Domains) -> None:
            domain, live = domains.find(vm), libvirt().VIR_DOMAIN_AFFECT_LIVE
            if (
                ElementTree.fromstring(domain.XMLDesc()).find("iothreads") is None
            ):  # an earlier release started it
                domain.addIOThread(IO_THREAD, live)
            bus = domains.spec_of(vm).hardware.settled().disk_bus
            slot, xml = _layout_for(spec, domains)[disk_name(disk)], domains.xml(vm)
            device = data_disk_xml(here, drive_device(slot) or free_device(xml), self._socket, bus)
            domain.attachDeviceFlags(in_slot(device, slot, xml), live)

        try:
            await self._call(vm, attach)
        except BaseException:
            await self._call(vm, lambda _: self._disks.unplug(here))
            raise
        return here

    async def _unplug(self, vm: str, disk: DataDisk) -> None:
        """Detach a data disk, wait until the guest releases it, and notify the disk service."""
        until_s = time.monotonic() + _UNPLUG_TIMEOUT_S
        if (device := (await self._devices(vm)).get(disk.seen_as)) is not None:
            xml = ElementTree.tostring(device, "unicode")
            live = libvirt().VIR_DOMAIN_AFFECT_LIVE
            await self._call(vm, lambda d: d.find(vm).detachDeviceFlags(xml, live))
        async for _ in Attempts(_POLL_S, until_s - time.monotonic()):  # libvirt waits for a moment only
            if disk.seen_as not in await self._devices(vm):
                break
        else:
            hint = f"unmount it in the guest, or luc stop {vm}"
            raise Refused(f"the guest of {vm} does not release the disk {disk.name}", hint=hint)
        await self._call(vm, lambda _: self._disks.unplug(disk))

    async def _grow(self, vm: str, disk: str, device: str, size_gib: int) -> None:
        await self._check_runs(vm, "a disk can be enlarged")
        size_bytes = disk_bytes(size_gib)
        await self._call(vm, lambda _: self._disks.ask(protocol.Resize(disk, size_bytes)))
        # QEMU reads the size when it reconnects to the disk service, which it does at its next request.
        await self._checkpoints.halt(vm)
        in_bytes = libvirt().VIR_DOMAIN_BLOCK_RESIZE_BYTES
        await self._call(vm, lambda d: d.find(vm).blockResize(device, size_bytes, in_bytes))

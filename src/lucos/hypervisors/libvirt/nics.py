"""Hot-plugs the NICs of a running VM, and gives a cloud guest its new network settings."""

from __future__ import annotations

from contextlib import suppress
from functools import partial
from xml.etree import ElementTree

from lucos.actors.ports import RunCommand
from lucos.common.errors import LucError, Refused
from lucos.common.retries import Attempts
from lucos.hypervisors.cloud_init import live_script
from lucos.hypervisors.common.guest.commands import Commands
from lucos.hypervisors.libvirt.connection import libvirt
from lucos.hypervisors.libvirt.domains import Call, Domains
from lucos.hypervisors.libvirt.guest.agent import has_agent
from lucos.hypervisors.libvirt.xml.domain import mac_of_device, nics_xml
from lucos.model import VmSpec
from lucos.model.vm.nics import nics_of, with_nics_of

_UNPLUG_TIMEOUT_S, _POLL_S = 12.0, 0.2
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
            await self._plug(with_nics_of(wanted, running))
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
                await self._call(self._vm, partial(self._attach, xml))

    async def _configure(self, spec: VmSpec, timeout_s: float) -> None:
        if script := live_script(spec):
            ran = await self._commands.run(RunCommand(0, self._vm, script, 0, timeout_s, shell="sh"))
            if ran.code != 0:
                why = "it timed out" if ran.code is None else ran.err_tail or f"exit code {ran.code}"
                raise Refused(f"its guest did not apply the network settings: {why}")

    def _devices(self, domains: Domains) -> dict[tuple[str, str], str]:
        devices = ElementTree.fromstring(domains.xml(self._vm)).iterfind("devices/interface")
        return {_wiring(device): ElementTree.tostring(device, "unicode") for device in devices}

    def _attach(self, xml: str, domains: Domains) -> None:
        domains.find(self._vm).attachDeviceFlags(xml, libvirt().VIR_DOMAIN_AFFECT_LIVE)

    def _detach(self, xml: str, domains: Domains) -> None:
        domains.find(self._vm).detachDeviceFlags(xml, libvirt().VIR_DOMAIN_AFFECT_LIVE)


def _wiring(device: ElementTree.Element) -> tuple[str, str]:
    """A NIC's MAC address and bridge."""
    return mac_of_device(device), "".join(source.get("bridge", "") for source in device.iterfind("source"))


def _settings(spec: VmSpec) -> set[object]:
    return {(nic.mac, nic.addresses, nic.gateway) for nic in nics_of(spec) if nic.network != ""}

"""Keeps a host's device counts current, and answers the commands of other hosts."""

from __future__ import annotations

import asyncio
from functools import partial
from pathlib import Path

from lucos.actors import Ask, Fallible
from lucos.api.answers import Finding, Status
from lucos.api.requests.nodes import AddDevices, DeviceRow, RemoveDevices
from lucos.common.errors import LucError
from lucos.control.agent import AgentContext
from lucos.control.calls import sending_as, serve
from lucos.control.controller import Controller
from lucos.hypervisors.devices import classes
from lucos.hypervisors.devices.assignment import Holders, HostDevices, Passthrough
from lucos.hypervisors.devices.discovery import has_iommu
from lucos.hypervisors.devices.survey import ENABLE_IOMMU

DEVICES = "devices"
_DOCTOR_S = 5.0


class AskDevices(Ask["DevicesFound"], frozen=True):
    """Apply the change, if any."""

    add: AddDevices | None = None
    remove: RemoveDevices | None = None
    dry_run: bool = False


class DevicesFound(Fallible, frozen=True):
    """`rows` has all devices, or the members that a removal concerns."""

    rows: tuple[DeviceRow, ...] = ()


class DeviceMonitor(Controller):
    name = "devices"
    period_s = initial_delay_s = 30.0

    def __init__(self, agent: AgentContext, hypervisor: object) -> None:
        super().__init__()
        self._agent = agent
        self._driver = hypervisor if isinstance(hypervisor, Passthrough) else None
        self.receive = serve(sending_as(agent, DEVICES), {AskDevices: self._answer}, self.spawn)

    def start(self) -> None:
        super().start()
        self._agent.runtime.register_port(DEVICES, self.receive)

    async def step(self) -> None:
        if self._driver:
            await self._driver.on_devices(HostDevices.refresh)

    async def _answer(self, request: AskDevices, _sender: str) -> DevicesFound:
        rows = await self._driver.on_devices(partial(_carry_out, request)) if self._driver else []
        return DevicesFound(request.call_id, tuple(rows))

    async def findings(self) -> list[Finding]:
        if not self._driver:
            return []
        host, members = self._agent.node, []
        try:
            if classes.load(Path(self._agent.config.agent.state_dir)):
                async with asyncio.timeout(_DOCTOR_S):
                    members = await self._driver.on_devices(partial(HostDevices.rows, only_members=True))
        except (LucError, TimeoutError) as error:
            why = str(error) or "libvirt or a device is busy"
            return [Finding(host, "passthrough", Status.WARNING, f"not checked: {why}", "luc device ls")]
        return judge_devices(host, members, iommu=has_iommu())


def _carry_out(request: AskDevices, devices: HostDevices, holders: Holders) -> list[DeviceRow]:
    if request.remove:
        return devices.remove(holders, request.remove, dry_run=request.dry_run)
    if request.add:
        devices.add(holders, request.add, dry_run=request.dry_run)
    return devices.rows(holders)


def judge_devices(host: str, members: list[DeviceRow], *, iommu: bool) -> list[Finding]:
    if not iommu and any(row.bus == "pci" for row in members):
        return [Finding(host, "iommu", Status.ERROR, "off: VMs with PCI devices cannot start", ENABLE_IOMMU)]
    findings = [Finding(host, "iommu", Status.OK, "on" if iommu else "off; only PCI passthrough needs it")]
    for row in members:
        if row.problem:
            words = f"{row.device_class} {row.parent or row.address} --host {host}"
            fix = f"repair it and repeat luc device add, or luc device rm {words}"
            text = f"{row.address} of the class {row.device_class} {row.problem}"
            findings.append(Finding(host, "passthrough", Status.WARNING, text, fix))
    return findings

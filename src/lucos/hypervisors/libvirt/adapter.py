"""The Hypervisor port over libvirt: its connection, its events, and what only libvirt does."""

from __future__ import annotations

import socket
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import partial
from typing import TypeVar

from lucos.actors.crossing import Arrival, ContinueVm, Machine, SendVm
from lucos.actors.ports import (
    PANIC,
    SWITCHED_OFF,
    Checkpoint,
    DomainChanged,
    Perform,
)
from lucos.common.backoff import Backoff
from lucos.common.errors import (
    LucError,
    Unreachable,
)
from lucos.common.retries import Attempts
from lucos.common.thread_pool import ThreadPool
from lucos.disks.service.qemu_user import QemuUser, admit
from lucos.hypervisors.adapters import Deliver
from lucos.hypervisors.common import kvm_probe
from lucos.hypervisors.common.adapter import Adapter
from lucos.hypervisors.common.guest.channels import open_console
from lucos.hypervisors.common.machines import ENDS, Reading
from lucos.hypervisors.devices.assignment import Holders, HostDevices
from lucos.hypervisors.libvirt.clones import clone
from lucos.hypervisors.libvirt.connection import Connection, dotted, explain, libvirt
from lucos.hypervisors.libvirt.crossing import qemu
from lucos.hypervisors.libvirt.crossing.crossings import Crossings
from lucos.hypervisors.libvirt.domains import Domains
from lucos.hypervisors.libvirt.guest.agent import GuestAgents
from lucos.hypervisors.libvirt.guest.boot_watch import Boots
from lucos.hypervisors.libvirt.hotplug import Hotplug
from lucos.hypervisors.libvirt.vnc import open_screen
from lucos.hypervisors.libvirt.xml.domain import serial_pty
from lucos.hypervisors.settings import HypervisorSettings
from lucos.model import Kill, Migrate, Shutdown, VmSpec

_RECONNECT = Backoff(0.2, 5.0)

T = TypeVar("T")

# libvirt's numbers, stable since they are its ABI: (event, detail) -> change; detail None is any other.
_STARTED, _SUSPENDED, _RESUMED, _STOPPED, _CRASHED = 2, 3, 4, 5, 8
_CHANGES: dict[tuple[int, int | None], str] = {
    (_STARTED, 1): "incoming",
    (_STARTED, 2): "",  # from disk: "resumed" follows when it runs
    (_STARTED, 4): "resumed",  # woken from S3
    (_STARTED, None): "started",
    (_SUSPENDED, 1): "",  # stopped for the switch of a migration
    (_SUSPENDED, None): "paused",
    (_RESUMED, 1): "arrived",
    (_RESUMED, None): "resumed",
    (_STOPPED, 2): "crashed",
    (_STOPPED, 3): "left",
    (_STOPPED, 4): "suspended",
    (_STOPPED, 5): "crashed",  # its QEMU exited unexpectedly
    (_STOPPED, None): "stopped",
    (_CRASHED, None): "crashed",
}


def reason(event: int, detail: int) -> str:
    """The reason for an event (a panic, or a guest that powered off), or "" if none is worth reporting."""
    if (event, detail) in ((_CRASHED, 0), (_STOPPED, 2)):
        return PANIC
    return SWITCHED_OFF if (event, detail) == (_STOPPED, 0) else ""


class Changes:
    """Translates the events of one host's VMs. Tracks which VMs are present and which are incoming."""

    def __init__(self) -> None:
        self._present: set[str] = set()
        self._incoming: set[str] = set()

    def found(self, vms: Iterable[str], incoming: Iterable[str] = ()) -> None:
        """Reset the state to the VMs found on connecting, as events may have been missed."""
        self._present, self._incoming = set(vms), set(incoming)

    def change(self, vm: str, event: int, detail: int) -> str:
        """The change for an event, or "" if the event is internal to libvirt."""
        change = _CHANGES.get((event, detail), _CHANGES.get((event, None), ""))
        incoming, present = vm in self._incoming, vm in self._present
        if event == _STOPPED:
            self._present.discard(vm)
        elif event == _STARTED:
            self._present.add(vm)
        if change == "incoming":
            self._incoming.add(vm)
        elif incoming and event in (_RESUMED, _SUSPENDED, _STOPPED):
            self._incoming.discard(vm)
            if event == _STOPPED:
                return "migration-failed"
            # A VM that was paused when it left arrives paused.
            return "arrived"
        elif event in (_RESUMED, _SUSPENDED) and (not present or change == "arrived"):
            # A step of a start that is announced later, or of a migration that failed late.
            return ""
        return change


class LibvirtHypervisor(Adapter[Domains]):
    """One host's libvirt. `deliver(to, message)` is called in the loop's thread."""

    def __init__(self, config: HypervisorSettings, deliver: Deliver) -> None:
        super().__init__(config, deliver)
        self._boots = Boots(config, self._call, self._publish, self._busy)
        parts = self.disks, self._checkpoints, config.disks_socket, self._commands
        self._spec_changes = Hotplug(self._call, self._ask, *parts)
        self._changes = Changes()
        self._devices = HostDevices(config.state_dir)
        self.crossings = Crossings(
            config, self._call, self.disks, self._publish, self._migrations.waiting, self._in_checkpoint
        )
        self._connection: Connection | None = None

    # --- The connection -----------------------------------------------------------------------------

    async def _open(self) -> None:
        self._qemu = await kvm_probe.qemu_version()
        user = await self._in(self._quick, self._connect)
        known = self._config.state_dir / "accel.json"
        self._verdict = await kvm_probe.decide(self._config.accel, known, user)
        self.platform = await self._call("platform", lambda d: d.platform(self._verdict.accel))
        self._boots.found(spec.id for _, spec in await self._call("boots", lambda d: d.machines()))
        await self.crossings.prune()
        with suppress(LucError):  # the agent's controller tries again, and reports
            await self.on_devices(HostDevices.refresh)

    async def on_devices(self, call: Callable[[HostDevices, Holders], T]) -> T:
        return await self._call("devices", lambda d: call(self._devices, d.device_holders))

    async def _release(self) -> None:
        await self.crossings.close()
        if self._connection is not None:
            await self._in(self._event_thread, self._connection.close)
        self._boots.close()

    def is_alive(self) -> bool:
        """Whether libvirtd is connected now."""
        return self._connection is not None

    def describe(self) -> dict[str, str]:
        """kind, accel and how it was decided, processor, and the versions of QEMU and libvirt."""
        connection = self._connection
        return {
            "kind": "libvirt",
            "accel": self._verdict.accel,
            "accel_reason": self._verdict.reason,
            "processor": self.platform.processor.partition(" ")[0],
            "qemu": dotted(connection.qemu_version) if connection else self._qemu,
            "libvirt": dotted(connection.libvirt_version) if connection else "not connected",
        }

    def _connect(self) -> QemuUser:
        connection = Connection(
            self._config.uri,
            self._from_threads(self._on_lifecycle),
            self._from_threads(self._on_job),
            self._from_threads(lambda vm, uuid: self._tasks.spawn(self._changed(vm, uuid, "rebooted", ""))),
            self._from_threads(self._on_lost),
        )
        try:
            socket = self._config.seen_from_here(str(self._config.disks_socket))
            admit(self._config.disks_dir, socket, connection.qemu_user)
            self._machines = Domains(self._config, connection, self.crossings.holds, self._devices)
        except libvirt().libvirtError as error:
            connection.close()
            raise explain(error, "libvirtd") from None
        self._changes.found(self._machines.found, self._machines.incoming)
        self._connection = connection
        for vm in self._machines.outgoing:
            self._loop.call_soon_threadsafe(self._tasks.spawn, self._migrations.inherit(vm))
        return connection.qemu_user

    def _on_lost(self) -> None:
        connection, self._connection = self._connection, None
        if connection is not None:
            self._publish(DomainChanged("", "connection-lost", "libvirtd went away"))
            self._tasks.spawn(self._reconnect(connection))

    async def _reconnect(self, old: Connection) -> None:
        await self._in(self._event_thread, old.close)
        async for _ in Attempts(_RECONNECT):
            with suppress(LucError):
                await self._in(self._quick, self._connect)
                break
        self._publish(DomainChanged("", "connection-restored"))
        with suppress(LucError):  # the connection was lost again
            await self._take_arrived_disks()
            await self.crossings.prune()

    async def _call(self, vm: str, call: Callable[[Domains], T], pool: ThreadPool | None = None) -> T:
        """Run `call` on the domains in a worker thread, and translate libvirt's errors."""
        domains = self._machines
        if self._connection is None or domains is None:
            raise Unreachable(f"{vm}: libvirtd is not connected", hint="systemctl status libvirtd")
        try:
            return await self._in(pool or self._actions, lambda: call(domains))
        except libvirt().libvirtError as error:
            raise explain(error, vm) from None

    # --- Guests -------------------------------------------------------------------------------------

    def _reach_guests(self) -> GuestAgents:
        return GuestAgents(self._config, self._call)

    async def _check(self, request: Perform | Checkpoint) -> None:
        match request:
            case Perform(action=Migrate(vm=vm), force=False):
                await self._call(vm, lambda d: d.check_migration(vm))
            case _:
                pass

    async def _adopt(self, spec: VmSpec) -> None:
        adopted = spec.adopted
        assert adopted is not None
        await self._call(adopted.name, lambda d: d.adopt(spec, adopted))

    async def _give_back(self, vm: str) -> None:
        await self._call(vm, lambda d: d.give_back(vm))

    async def _clone(self, spec: VmSpec, request: Perform) -> None:
        parts = self.disks, self._commands, self._checkpoints.freezes
        await clone(spec, request.image, request.volumes, self._config, self._call, *parts)

    async def console(self, vm: str) -> int:
        path = serial_pty(await self._call(vm, lambda d: d.xml(vm), self._quick))
        return open_console(self._config.seen_from_here(path), vm)

    async def screen(self, vm: str) -> socket.socket:
        return await self._call(vm, lambda d: open_screen(d, vm, self._config))

    def _trouble(self, vm: str) -> str:
        return self._boots.trouble(vm)

    def _lacks_agent(self, vm: str) -> bool:
        return self._boots.lacks_agent(vm)

    def _marked(self, reading: Reading) -> Reading:
        return self._boots.marked(reading._replace(vms=tuple(map(self.crossings.marked, reading.vms))))

    # --- Live migration between cells ---------------------------------------------------------------

    async def _machine_of(self, vm: str) -> Machine:
        return await self._call(vm, lambda d: qemu.describe(d, vm, self.platform))

    async def _expect(self, request: Perform, arrival: Arrival) -> None:
        await self.crossings.expect(request.action.vm, arrival, self.platform, partial(self._boot, request))

    async def _send(self, request: SendVm) -> float:
        return await self.crossings.send(request, self.platform)

    async def _continue(self, request: ContinueVm) -> None:
        await self.crossings.release(request)

    def _is_crossing(self, vm: str) -> bool:
        return vm in self.crossings.holds.by_vm

    def _sends_only_disks(self, vm: str) -> bool:
        return self._is_crossing(vm) and self.crossings.holds.by_vm[vm].sends_only_disks

    async def _abort(self, vm: str) -> None:
        await self.crossings.abort(vm)
        await super()._abort(vm)

    async def _stop(self, action: Shutdown | Kill, timeout_s: float) -> str:
        note = await super()._stop(action, timeout_s)
        await self.crossings.killed(action.vm)
        return note

    async def _reported(self, vm: str, change: str) -> str:
        return await self.crossings.reported(vm, change)

    # --- Events -------------------------------------------------------------------------------------

    def _on_job(self, vm: str, statistics: dict[str, int]) -> None:
        if "downtime" in statistics:
            self._migrations.completed(vm, float(statistics["downtime"]))

    def _on_lifecycle(self, vm: str, uuid: str, event: int, detail: int) -> None:
        change = self._changes.change(vm, event, detail)
        vm = self._machines.specs.id_of(uuid, vm) if self._machines else vm
        if change and not self._conceals(vm, change):
            self._tasks.spawn(self._changed(vm, uuid, change, reason(event, detail)))

    async def _changed(self, vm: str, uuid: str, change: str, why: str) -> None:
        if (domains := self._machines) is None:
            return
        spec = await self._in(self._event_thread, lambda: domains.specs.by_uuid(uuid))
        if change in ENDS:
            domains.forget(uuid)
        if spec is None:
            self._power.changed(vm, change)
        else:
            await self._report(domains, uuid, spec, change, why)

    def _publish(self, change: DomainChanged) -> None:
        self._boots.changed(change.vm, change.change)
        super()._publish(change)

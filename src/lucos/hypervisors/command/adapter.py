"""The Hypervisor port over a program: docs/reference/hypervisors.md has the contract."""

from __future__ import annotations

import asyncio
import logging
import pwd
import re
import shutil
import socket
import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from hashlib import blake2b
from pathlib import Path

from msgspec.structs import replace

from lucos.actors.ports import LAST, LEFT, Checkpoint, Perform
from lucos.common.errors import EnvironmentMissing, LucError, Refused, Unreachable
from lucos.disks.service.qemu_user import QemuUser, admit
from lucos.hypervisors.adapters import Deliver
from lucos.hypervisors.command.boards import check_buildable, features_in
from lucos.hypervisors.command.guests import SocketGuests
from lucos.hypervisors.command.handover import Arrivals
from lucos.hypervisors.command.machines import Processes
from lucos.hypervisors.command.meter import PERIOD_S, Meter
from lucos.hypervisors.command.process import Process
from lucos.hypervisors.command.program import Program
from lucos.hypervisors.command.protocol import VERSION, Described, Started
from lucos.hypervisors.common import kvm_probe
from lucos.hypervisors.common.adapter import Adapter
from lucos.hypervisors.common.guest.channels import open_console
from lucos.hypervisors.settings import HypervisorSettings
from lucos.model import Boot, Migrate, Platform, Resume, Suspend, VmSpec, VmState
from lucos.model.platform import BARE_METAL
from lucos.storage import protocol

_SETTLE_S = 1.0
_MAKERS = {"AuthenticAMD": "AMD", "HygonGenuine": "Hygon"}

log = logging.getLogger(__name__)


async def choose_accel(settings: HypervisorSettings) -> kvm_probe.Verdict:
    """Choose KVM or TCG. The probe needs QEMU; without QEMU, the existence of /dev/kvm decides."""
    if settings.accel == "auto" and kvm_probe.KVM_DEVICE.exists() and not shutil.which(kvm_probe.QEMU):
        return kvm_probe.Verdict("kvm", f"{kvm_probe.KVM_DEVICE} exists")
    return await kvm_probe.decide(settings.accel, settings.state_dir / "accel.json", QemuUser(0, 0))


def user_of(described: Described) -> QemuUser:
    try:
        entry = pwd.getpwnam(described.user)
    except KeyError:
        text = (
            f"the hypervisor {described.name} runs guests as {described.user}, but this host has no such user"
        )
        raise EnvironmentMissing(text, hint=f"useradd --system {described.user}") from None
    return QemuUser(entry.pw_uid, entry.pw_gid)


class CommandHypervisor(Adapter[Processes]):
    """Runs one host's VMs through a driver program. `deliver` is called in the event loop's thread."""

    def __init__(self, config: HypervisorSettings, deliver: Deliver) -> None:
        super().__init__(config, deliver)
        self._records = config.records
        self._described = Described(VERSION, "unknown")
        self._arrivals: Arrivals | None = None
        self._reports: dict[str, asyncio.Task[None]] = {}  # the latest report task of each VM

    async def _open(self) -> None:
        config, program = self._config, Program(self._config.program)
        self._verdict = await choose_accel(config)
        found = self._described = await self._in(self._quick, partial(program.describe, self._verdict.accel))
        if found.bare_metal:
            self._verdict = kvm_probe.Verdict(BARE_METAL, f"{found.name} runs below this host's system")
        accel = self._verdict.accel
        self.platform = Platform(
            found.cpu_models,
            _processor(),
            found.machine_type,
            accel,
            driver=found.name,
            features=features_in(found),
            cpu_flags=(),
        )
        user = user_of(found)
        admit(config.disks_dir, config.disks_socket, user)
        tell, moved = self._from_threads(self._changed), self._from_threads(self._migrations.completed)
        find = partial(Processes, config, program, found, accel, user, self.disks, tell, moved)
        machines = self._machines = await self._in(self._quick, find)
        self._arrivals = Arrivals(config.arrivals_socket, machines.admit, machines.take)
        self._tasks.spawn(self._keep_settling(machines))
        if meter := machines.meter:
            self.platform = replace(self.platform, cpus=meter.usage.cpus, memory_mib=meter.usage.memory_mib)
            self._tasks.spawn(self._keep_metering(program, meter))

    async def _release(self) -> None:
        if self._arrivals:
            self._arrivals.close()
        if self._machines:
            self._machines.release()

    def describe(self) -> dict[str, str]:
        return {
            "kind": "command",
            "accel": self._verdict.accel,
            "accel_reason": self._verdict.reason,
            "program": self._config.program,
            "hypervisor": f"{self._described.name} {self._described.version}".strip(),
        }

    def _reach_guests(self) -> SocketGuests:
        self._guests = SocketGuests(self._call)
        return self._guests

    # --- What the program cannot do -----------------------------------------------------------------

    async def _check(self, request: Perform | Checkpoint) -> None:
        assert self._machines is not None
        require = self._machines.require
        match request:
            case Checkpoint(vm=vm, memory=True):
                ability = "suspend" if vm in self._machines.sleeping else "memory"
                require(ability, f"save the memory of {vm}", "take the checkpoint without memory")
            case Perform(action=Suspend(vm=vm)):
                require("suspend", f"suspend {vm}", f"luc stop {vm}")
            case Perform(action=Migrate(vm=vm)):
                require("memory", f"move {vm} while it runs", f"luc stop {vm}; luc start {vm}")
                if request.post_copy:
                    raise Refused(
                        "the driver command has no post-copy", hint="take post_copy out of agent.toml"
                    )
            case Perform(action=Resume(vm=vm)) if request.image:
                require("suspend", f"load the memory of {vm}", "")
            case Perform(action=Boot(), spec=VmSpec() as spec):
                about = await self._in(self._actions, partial(self._about, spec, request.image))
                check_buildable(spec, spec.hardware.settled(about), self._described)
            case _:
                pass

    def _about(self, spec: VmSpec, image: str) -> dict[str, str]:
        """The hardware metadata of the VM's image. A missing image is reported later, by the boot."""
        for name in filter(None, (spec.id, spec.image) if image in (LEFT, LAST) else (image or spec.image,)):
            with suppress(LucError):
                return self.disks.ask(protocol.Describe(name))
        return {}

    # --- Guests -------------------------------------------------------------------------------------

    async def console(self, vm: str) -> int:
        return open_console(await self._device(vm, "serial line", lambda started: started.console), vm)

    async def screen(self, vm: str) -> socket.socket:
        place = await self._device(vm, "VNC screen", lambda started: started.screen)
        line = socket.socket(socket.AF_UNIX)
        line.setblocking(False)
        try:
            line.connect(str(place))
        except OSError as error:
            line.close()
            raise Unreachable(f"the graphical console of {vm} cannot be opened: {error}") from None
        return line

    async def _device(self, vm: str, what: str, pick: Callable[[Started], str]) -> Path:
        if await self._call(vm, lambda d: d.state(vm), self._quick) is VmState.SLEEPING:
            raise Refused(f"{vm} is suspended", hint="resume its VE with luc resume")
        started = await self._call(vm, lambda d: d.find(vm).record.started, self._quick)
        if started is None or not pick(started):
            raise Refused(f"the hypervisor {self._described.name} gives {vm} no {what}")
        return Path(pick(started))

    # --- Events -------------------------------------------------------------------------------------

    def _changed(self, disk: str, spec: VmSpec, change: str, why: str) -> None:
        vm, machines = spec.id, self._machines
        if change in ("stopped", "crashed", "left", "suspended"):
            self._guests.forget(vm)
        if machines is None or self._conceals(vm, change):
            return
        earlier = self._reports.get(vm)

        async def report() -> None:
            try:
                if earlier:
                    await asyncio.wait({earlier})
                await self._report(machines, disk, spec, change, why)
            finally:
                if self._reports.get(vm) is asyncio.current_task():
                    del self._reports[vm]

        self._reports[vm] = self._tasks.spawn(report())

    async def _keep_metering(self, program: Program, meter: Meter) -> None:
        while True:
            await asyncio.sleep(PERIOD_S)
            try:
                meter.note(await self._power.in_thread(program.usage), time.monotonic())
            except LucError as error:
                log.warning("the load of guests is unknown: %s", error)

    async def _keep_settling(self, machines: Processes) -> None:
        """Keep recovering interrupted actions.

        Each VM gets a task, as one may wait for a host that is down.
        """
        under_way: set[Process] = set()

        async def settle(process: Process) -> None:
            try:
                await self._power.in_thread(partial(machines.settle, process))
            except LucError as error:
                log.debug("recovery of %s is still pending: %s", process.vm, error)
            finally:
                under_way.discard(process)

        while True:
            for process in {*machines.unsettled()} - under_way:
                under_way.add(process)
                self._tasks.spawn(settle(process))
            await asyncio.sleep(_SETTLE_S)


def _processor() -> str:
    """The CPU vendor and a hash of the CPU flags. Hosts with equal values offer the same `host` model."""
    facts = dict(re.findall(r"^(vendor_id|flags)\s*: (.*)$", Path("/proc/cpuinfo").read_text(), re.MULTILINE))
    mark = blake2b(facts.get("flags", "").encode(), digest_size=4).hexdigest()
    return f"{_MAKERS.get(facts.get('vendor_id', ''), 'Intel')} {mark}"

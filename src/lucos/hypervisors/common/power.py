"""Shuts down, kills and reboots VMs. A guest is asked first, and gets time to comply."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass, field
from typing import TypeVar

from lucos.actors.ports import AGENT_PORT
from lucos.common.errors import LucError, OperationFailed, Refused, UnknownObject, Unreachable
from lucos.common.thread_pool import ThreadPool
from lucos.hypervisors.common.guest.agent import SYNC_S, Guests, NoAgent, NoAnswer, Rejected
from lucos.hypervisors.common.machines import ENDS, Call, Machines
from lucos.hypervisors.disk_client import Disks
from lucos.hypervisors.timeouts import Step, power_cut, shutting_down
from lucos.model import Kill, Shutdown, VmSpec

T = TypeVar("T")


_THREADS = 256
_SECOND_RESET_S = 3.0
_GUEST_S = 5.0  # for a guest to accept `poweroff`, before its ACPI button is pressed
# A guest misses its button until a program listens to it. A system that shuts down ignores further presses.
PRESS_S = 10.0
_REJECTION_S = 1  # an agent answers `guest-shutdown` only if it fails


@dataclass
class _Wait:
    """A wait for a guest to shut down. `then` describes what happens at the deadline `until_s`.

    A reset completes only the wait for a `reboot`: an OS update may restart a guest that was asked to power
    off.
    """

    until_s: float
    then: str
    reboot: bool = False
    over: asyncio.Event = field(default_factory=asyncio.Event)
    cut: bool = False
    agent_asked: bool = False


class PowerControl:
    """Stops and reboots the VMs of one host.

    `ask` sends a command to the mini guest. `trouble` says why a guest seems stuck. That diagnosis shortens
    no timeout, because the user may have repaired the guest since.
    """

    def __init__(
        self,
        call: Call,
        ask: Callable[[str, str, float], Awaitable[str]],
        agents: Guests,
        disks: Disks,
        trouble: Callable[[str], str],
    ) -> None:
        self._call = call
        self._ask = ask
        self._agents = agents
        self._disks = disks
        self._trouble = trouble
        self._threads = ThreadPool(_THREADS, "hypervisor-ending")
        self._waiting: dict[str, _Wait] = {}
        self._resetting: set[str] = set()

    def is_second_reset(self, vm: str) -> bool:
        """Whether this is the extra reset that SeaBIOS makes during a reboot. Call this for every reset."""
        wait = self._waiting.get(vm)
        if vm in self._resetting and not (wait and wait.reboot and not wait.over.is_set()):
            return True
        self._resetting.add(vm)
        asyncio.get_running_loop().call_later(_SECOND_RESET_S, self._resetting.discard, vm)
        return False

    def changed(self, vm: str, change: str) -> None:
        """Wake the caller that waits for this VM to end or reboot. `change` is from `DomainChanged`."""
        if (wait := self._waiting.get(vm)) and (change in ENDS or (change == "rebooted" and wait.reboot)):
            wait.over.set()
        elif wait and change == "rebooted":
            wait.agent_asked = False

    def step(self, vm: str) -> Step | None:
        """The progress of the VM's shutdown or reboot."""
        if wait := self._waiting.get(vm):
            step = shutting_down(wait.until_s - _now_s(), wait.then)
            if trouble := self._trouble(vm):
                way_out = f"luc {'reset' if wait.reboot else 'kill'} {vm}"
                return Step(f"{step.name}; it seems stuck ({trouble}), and {way_out} does not wait")
            return step
        return None

    def cut(self, vm: str) -> None:
        """Stop waiting for a graceful shutdown, so that the VM is powered off at once."""
        if (wait := self._waiting.get(vm)) is None:
            raise Refused(f"{vm} is not shutting down")
        wait.cut = True
        wait.over.set()

    async def in_thread(self, wait: Callable[[], T]) -> T:
        """Run a call that may block for long in a thread where it delays no other call."""
        return await asyncio.get_running_loop().run_in_executor(self._threads, wait)

    async def run(self, action: Shutdown | Kill, timeout_s: float) -> str:
        """Stop a VM and detach its disks. Returns a note if a graceful shutdown had to be forced."""
        vm, note = action.vm, ""
        spec = await self._call(vm, lambda d: d.spec_of(vm))
        disk = "" if spec.adopted else await self._call(vm, lambda d: d.uuid(vm))
        if isinstance(action, Shutdown):
            note = await self._shut_down(
                spec, timeout_s, keeps_power=bool(action.keeps_power or spec.adopted)
            )
        else:
            await self._call(vm, lambda d: d.kill(vm))
        await self.in_thread(lambda: self._disks.follow(disk, "stopped", spec))
        return note

    async def reboot(self, vm: str, *, hard: bool) -> None:
        """Reboot the guest, and return at its reset. Without `hard`, the guest shuts down first."""

        def press(machines: Machines) -> None:
            machines.check_runs(vm, "only a running guest can be rebooted")
            machines.reboot(vm, hard=hard)

        timeout_s = (await self._call(vm, lambda d: d.spec_of(vm))).shutdown_timeout_s
        if not await self._press(vm, press, _Wait(_now_s() + timeout_s, "giving up", reboot=True), hard=hard):
            hint = f"luc reset {vm} restarts it without a shutdown"
            raise OperationFailed(f"{vm} has not shut down within {timeout_s:g} s", hint=hint)
        await self._call(vm, lambda d: d.state(vm))  # it may have ended instead

    def close(self) -> None:
        self._threads.shutdown(wait=False, cancel_futures=True)

    async def _shut_down(self, spec: VmSpec, timeout_s: float, *, keeps_power: bool) -> str:
        """Ask the guest to shut down, and cut its power after `timeout_s`. Returns a note in that case.

        Only a user cuts the power of an adopted VM, as its disks have no other copy.
        """
        vm = spec.id
        wait = _Wait(_now_s() + timeout_s, "giving up" if keeps_power else "its power is cut")
        with suppress(UnknownObject):  # it ended at the last moment
            if await self._press(vm, lambda d: d.press_power_button(vm), wait):
                if not wait.cut:
                    return ""
                note = power_cut(None)
            elif keeps_power:
                hint = f"luc kill {vm} cuts its power"
                raise OperationFailed(f"{vm} has not shut down within {timeout_s:g} s", hint=hint)
            else:
                note = power_cut(timeout_s)
            await self._call(vm, lambda d: d.kill(vm))
            return note
        return ""

    async def _press(
        self, vm: str, press: Callable[[Machines], None], wait: _Wait, *, hard: bool = False
    ) -> bool:
        """Ask the guest, or else call `press`. Return whether the wait finished before its deadline."""
        wait = self._waiting.setdefault(vm, wait)  # a reset shares the wait of a pending reboot
        try:
            if hard or not await self._ask_guest(vm, wait, poweroff=not wait.reboot):
                await self._call(vm, press)
            while (left_s := wait.until_s - _now_s()) > 0:
                with suppress(TimeoutError):
                    return await asyncio.wait_for(wait.over.wait(), min(left_s, PRESS_S))
                if not hard and left_s > PRESS_S and not await self._ask_guest(vm, wait):
                    # An earlier press may suffice. `UnknownObject` propagates, as the stop event may be lost.
                    with suppress(OperationFailed, Refused, Unreachable):
                        await self._call(vm, press)
            return wait.over.is_set()
        finally:
            self._waiting.pop(vm, None)

    async def _ask_guest(self, vm: str, wait: _Wait, *, poweroff: bool = False) -> bool:
        """Whether the button is not needed now. With `poweroff`, a guest without an agent may be mini."""
        with suppress(LucError):
            if not wait.agent_asked and await self._agents.open_port(vm) == AGENT_PORT:
                return await self._ask_agent(vm, wait)
            if poweroff:
                await self._ask(vm, "poweroff", _GUEST_S)
                return True
        return wait.over.is_set()

    async def _ask_agent(self, vm: str, wait: _Wait) -> bool:
        # This raises for a hung agent, which would carry out a queued shutdown whenever it recovers.
        with suppress(Rejected):
            if await self._agents.ask(vm, "guest-fsfreeze-status", timeout_s=SYNC_S) == "frozen":
                await self._agents.ask(vm, "guest-fsfreeze-thaw")
        if not wait.over.is_set():
            wait.agent_asked = True
            with suppress(NoAgent, NoAnswer, Refused):  # it may be shutting down already
                mode = "reboot" if wait.reboot else "powerdown"
                await self._agents.ask(vm, "guest-shutdown", {"mode": mode}, _REJECTION_S)
        return True


def _now_s() -> float:
    return asyncio.get_running_loop().time()

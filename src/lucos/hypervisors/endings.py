"""Shuts down, kills and reboots VMs. A guest is asked first, and gets time to comply."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from typing import TypeVar

from lucos.errors import InputError, LucError, OperationFailed, UnknownObject, Unreachable
from lucos.hypervisors.connection import libvirt
from lucos.hypervisors.disks import Disks, names_of
from lucos.hypervisors.domains import Domains
from lucos.hypervisors.migration import Call
from lucos.model import Kill, Shutdown

T = TypeVar("T")

_ENDS = ("stopped", "crashed", "left", "suspended", "migration-failed", "rebooted")

_THREADS = 256
# Time for a VM's writes to reach the store, on top of the guest's time to shut down.
_KEEPING_S = 20.0
_WAIT_S = 1.0
_REBOOT_S = 120.0
_SECOND_RESET_S = 3.0
_GUEST_S = 5.0  # for a guest to accept `poweroff`, before its ACPI button is pressed


class Endings:
    """Ends and reboots the VMs of one host. `ask` sends a command to a guest."""

    def __init__(self, call: Call, ask: Callable[[str, str, float], Awaitable[str]], disks: Disks) -> None:
        self._call = call
        self._ask = ask
        self._disks = disks
        self._threads = ThreadPoolExecutor(_THREADS, "hypervisor-ending")
        self._waiting: dict[str, asyncio.Event] = {}
        self._resetting: set[str] = set()
        self._closing = False

    def is_second_reset(self, vm: str) -> bool:
        """Call it for each reset. SeaBIOS resets the machine once more, which is not another reboot."""
        asked = vm in self._waiting and not self._waiting[vm].is_set()
        if vm in self._resetting and not asked:
            return True
        self._resetting.add(vm)
        asyncio.get_running_loop().call_later(_SECOND_RESET_S, self._resetting.discard, vm)
        return False

    def changed(self, vm: str, change: str) -> None:
        """Wake the caller that waits for this VM to end or reboot. `change` is from `DomainChanged`."""
        if vm in self._waiting and change in _ENDS:
            self._waiting[vm].set()

    async def in_thread(self, wait: Callable[[], T]) -> T:
        """Run a blocking wait for the disk service in a thread where it delays no other call."""
        return await asyncio.get_running_loop().run_in_executor(self._threads, wait)

    async def run(self, action: Shutdown | Kill, timeout_s: float) -> None:
        """End a VM, and wait a limited time for its disks to reach the store. The upload continues."""
        vm, until_s = action.vm, time.monotonic() + timeout_s + _KEEPING_S
        spec = await self._call(vm, lambda d: d.spec_of(vm))
        disk = "" if spec.adopted else await self._call(vm, lambda d: d.uuid(vm))
        names = [*names_of(disk, spec)]
        if isinstance(action, Shutdown):
            await self._shut_down(vm, timeout_s)
        else:
            if action.discard:
                with suppress(LucError):
                    await self.in_thread(lambda: self._disks.discard((vm,), earlier=False))
            await self._call(vm, lambda d: d.kill(vm))

        def settle() -> None:
            self._disks.follow(disk, "stopped", spec)
            # Wait in short steps, so that a stopping agent is not held up.
            while names and not self._closing and (left_s := until_s - time.monotonic()) > 0:
                if self._disks.settled(names[-1], min(left_s, _WAIT_S)):
                    names.pop()

        await self.in_thread(settle)

    async def reboot(self, vm: str, *, hard: bool) -> None:
        """Reboot the guest, and return at its reset. Without `hard`, the guest shuts down first."""

        def begin(domains: Domains) -> None:
            domain = domains.running(vm, "only a running guest can boot again")
            if hard:
                domain.reset()
            else:
                domain.reboot(libvirt().VIR_DOMAIN_REBOOT_ACPI_POWER_BTN)

        booted = self._waiting[vm] = asyncio.Event()
        try:
            async with asyncio.timeout(_REBOOT_S):
                await self._call(vm, begin)
                await booted.wait()
        except TimeoutError:
            hint = f"luc reset {vm} restarts it without a shutdown"
            raise OperationFailed(f"{vm} has not shut down within {_REBOOT_S:g} s", hint=hint) from None
        finally:
            del self._waiting[vm]
        await self._call(vm, lambda d: d.state(vm))  # it may have ended instead

    def close(self) -> None:
        self._closing = True
        self._threads.shutdown(wait=False, cancel_futures=True)

    async def _shut_down(self, vm: str, timeout_s: float) -> None:
        """Send `poweroff` to the guest, or else press its power button. Destroy the VM after `timeout_s`.

        An adopted VM is never destroyed, as its disks have no other copy.
        """
        ended = self._waiting[vm] = asyncio.Event()
        try:
            async with asyncio.timeout(timeout_s):
                try:
                    await self._ask(vm, "poweroff", _GUEST_S)
                except (Unreachable, InputError):
                    with suppress(UnknownObject):  # it was off before it answered
                        await self._call(vm, lambda d: d.press_power_button(vm))
                await ended.wait()
        except TimeoutError:
            with suppress(UnknownObject):  # it ended at the last moment
                if (await self._call(vm, lambda d: d.spec_of(vm))).adopted:
                    raise OperationFailed(
                        f"{vm} has not shut down within {timeout_s:g} s", hint=f"luc kill {vm} cuts its power"
                    ) from None
                await self._call(vm, lambda d: d.kill(vm))
        finally:
            del self._waiting[vm]

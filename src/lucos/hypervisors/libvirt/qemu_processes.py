"""Reads the state of the domains' QEMU processes from /proc."""

from __future__ import annotations

from typing import Any

from lucos.hypervisors.common.counters import run_delay_s
from lucos.hypervisors.settings import HypervisorSettings
from lucos.hypervisors.watchdog import LIBVIRT, is_frozen


class Processes:
    def __init__(self, settings: HypervisorSettings) -> None:
        self._settings = settings
        self._pids: dict[str, int] = {}  # by UUID

    def pid(self, domain: Any) -> int:
        """The PID of the domain's QEMU, or 0 while it has none."""
        uuid = domain.UUIDString()
        if uuid not in self._pids:
            path = self._settings.seen_from_here(f"{LIBVIRT}/{domain.name()}.pid")
            try:
                self._pids[uuid] = int(path.read_text())
            except (FileNotFoundError, ValueError):
                return 0
        return self._pids[uuid]

    def is_frozen(self, domain: Any) -> bool:
        """Whether the watchdog has stopped the domain's QEMU, which then answers no call."""
        return is_frozen(self.pid(domain), self._settings.seen_from_here("/proc"))

    def run_delay_s(self, domain: Any) -> float:
        """See `counters.run_delay_s`."""
        pid = self.pid(domain)
        return run_delay_s(pid, self._settings.seen_from_here("/proc")) if pid else 0.0

    def forget(self, uuid: str) -> None:
        """Drop the cached PID of a domain that has ended."""
        self._pids.pop(uuid, None)

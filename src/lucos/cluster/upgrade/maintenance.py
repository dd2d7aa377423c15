"""The steps that an upgrade and `luc host reboot` share."""

from __future__ import annotations

import re
from collections.abc import Callable, Container, Iterable
from functools import partial
from typing import NamedTuple, Protocol, TypeVar

from lucos.api import requests
from lucos.api.answers import DrainReport, VmRow
from lucos.api.releases import HostRelease
from lucos.common.errors import OperationFailed, Refused, Unreachable
from lucos.common.plain import listed
from lucos.compat.message_texts import failed_check_of
from lucos.model.vm.counted import has_devices
from lucos.model.vm.redundancy import is_temporary

T = TypeVar("T")

POLL_S = 2.0
START_S, INSTALL_S, REBOOT_S = 60.0, 300.0, 1800.0
"""How long hosts may be unhealthy: before the first step, after an installation, and after a reboot."""
REPLICAS, BACKUPS = "replicas", "backups"
AGAIN = "the same command continues afterwards"


class Trouble(NamedTuple):
    """Why the upgrade cannot continue yet. With `under_way`, the wait has no timeout."""

    text: str
    hint: str = ""
    under_way: bool = False


class Caller(Protocol):
    def call(self, request: requests.Request[T]) -> T: ...


class Maintenance:
    """Blocking steps. `ignore` lists doctor checks that may fail. `timeout_s` overrides all waits."""

    client: Caller
    say: Callable[[str], None]
    ignore: tuple[str, ...]
    timeout_s: float | None
    now_s: Callable[[], float]
    sleep: Callable[[float], None]
    renew_lock: Callable[[], None]
    name = "the upgrade"
    restart_vms = False

    @property
    def _ignored(self) -> tuple[str, ...]:
        """The ignored checks. Includes backups: they say nothing about a host, and may take hours to fix."""
        return (*self.ignore, BACKUPS)

    def _reboot(self, node: str) -> None:
        self._before_step(partial(self._indispensable, node), f"{self.name} stops before {node} reboots")
        self._call(requests.RebootHost(node))
        self.say(f"{node}: draining")
        report = self._drain(requests.Drain(node, restart_vms=self.restart_vms))
        if report.stuck:
            stuck = listed((f"{vm} ({why})" for vm, why in report.stuck.items()), 3)
            raise OperationFailed(
                f"{self.name} stops before {node} reboots: these cannot leave it: {stuck}",
                hint=f"free up capacity or stop them; {AGAIN}. Else type luc host undrain {node}",
            )
        self._before_step(partial(self._working, node), f"{self.name} stops before {node} reboots")
        self.say(f"{node}: rebooting")
        self._call(requests.RebootHost(node, True, self._ignored))

    def _reboot_undrained(self, node: str) -> None:
        """The shutdown itself migrates or suspends the VMs."""
        self._before_step(partial(self._working, node), f"{node} does not reboot")
        self.say(f"{node}: rebooting")
        self._call(requests.RebootHost(node, True, self._ignored, downtime=True))

    def _drain(self, request: requests.Drain) -> DrainReport:
        return self._call(request)

    def _working(self, node: str) -> Trouble | None:
        """A running backup or migration, which a disk service restart would abort, possibly after hours."""
        host = self._release(node)
        if host.arrivals:
            return Trouble(f"{host.arrivals[0]} migrates to {node}", under_way=True)
        if BACKUPS not in self.ignore and host.backup_jobs:
            text = f"{node} works on backups (--ignore {BACKUPS} does not wait for that)"
            return Trouble(text, under_way=True)
        for row in self._call(requests.Ps()):
            if row.migrating_to and node in (row.node, row.migrating_to):
                return Trouble(f"{row.id} migrates to {row.migrating_to}", under_way=True)
        return None

    def _busy(self, host: HostRelease) -> Trouble | None:
        if not host.version:
            return silent(host.node)
        if host.doing == "install":
            return Trouble(f"{host.node} installs the package", under_way=True)
        if host.doing and failed_check_of(host.failed_check, host.failure) not in self.ignore:
            why = f"fails a check after its reboot: {host.failure}" if host.failure else "reboots"
            return Trouble(f"{host.node} {why}", f"luc doctor on {host.node} says more")
        return None

    def _indispensable(self, node: str) -> Trouble | None:
        if needed := self._release(node).needed:
            return Trouble(needed, "luc doctor says why")
        at_risk = [
            row
            for row in self._call(requests.Ps())
            if is_temporary(row.at_risk, row.caveat) and row.state != "lost" and REPLICAS not in self.ignore
        ]
        for row in at_risk:
            text = f"{row.id} is degraded: {row.at_risk} (--ignore {REPLICAS} does not wait for that)"
            return Trouble(text, under_way=True)
        return None

    def _before_step(self, look: Callable[[], Trouble | None], otherwise: str) -> None:
        """Wait until `look` finds no trouble, and the registry confirms the maintenance lock."""

        def look_and_renew() -> Trouble | None:
            if trouble := look():
                return trouble
            try:
                self.renew_lock()
            except Refused as error:
                why = f"{otherwise}: the maintenance lock is lost: {error.message}"
                raise OperationFailed(why, hint=f"luc host ls shows drained hosts; {AGAIN}") from None
            return None

        self._wait(look_and_renew, START_S, otherwise)

    def _wait(self, look: Callable[[], Trouble | None], limit_s: float, otherwise: str) -> None:
        limit_s = self.timeout_s or limit_s
        since_s, reported = self.now_s(), set()
        while True:
            try:
                trouble = look()
            except Unreachable as error:  # the local agent is restarting
                trouble = Trouble(error.message, error.hint)
            if trouble is None:
                return
            if trouble.under_way:
                since_s = self.now_s()
            elif self.now_s() >= since_s + limit_s:
                hint = "; ".join(filter(None, (trouble.hint, AGAIN)))
                raise OperationFailed(f"{otherwise}: {trouble.text}", hint=hint)
            if (words := re.sub(r"\b[\d.]+", "", trouble.text)) not in reported:
                reported.add(words)
                self.say(f"  waiting: {trouble.text}")
            self.sleep(POLL_S)

    def _release(self, node: str) -> HostRelease:
        return self._call(requests.Releases(node))[0]

    def _call(self, request: requests.Request[T]) -> T:
        return self.client.call(request)


def check_no_devices(vms: Iterable[VmRow], hosts: Container[str]) -> None:
    """Raise `Refused` if a VM with devices runs on one of these hosts."""
    for vm in vms:
        if vm.devices and vm.node in hosts and vm.state in ("running", "stuck", "paused"):
            hint = "--restart-vms restarts such VMs on other hosts; or stop them first, and let jobs end"
            raise Refused(has_devices(vm.id, f"migrate live off {vm.node}"), hint=hint)


def silent(node: str) -> Trouble:
    hint = f"journalctl -u luc-agent on {node} says why; luc host rm {node} if it is permanently lost"
    return Trouble(f"{node} does not answer", hint)

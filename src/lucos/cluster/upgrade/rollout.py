"""The rolling upgrade: one host at a time, stopping at the first that does not come back healthy.

It is stateless, since hosts report their own progress. So the same command resumes after an interruption.
"""

from __future__ import annotations

import secrets
import time
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial

from lucos.api import requests
from lucos.api.answers import DrainReport, Finding, Status
from lucos.api.client import Client
from lucos.api.releases import HostRelease
from lucos.cluster.upgrade.maintenance import (
    AGAIN,
    INSTALL_S,
    REBOOT_S,
    START_S,
    Maintenance,
    Trouble,
    check_no_devices,
    silent,
)
from lucos.cluster.upgrade.package import FOLDER, LOG, Package, incompatibility, refuse_skipped_release
from lucos.common.errors import LucError, OperationFailed, Refused, Unreachable
from lucos.common.plain import amount, listed
from lucos.control.event_log import progress_printer
from lucos.control.power_states import PowerState

PIECE_BYTES = 256 * 1024
"""Upload chunk size. Small, because commands and lease renewals share the connection, also on slow links."""


@dataclass
class Rollout(Maintenance):
    """One rolling upgrade."""

    client: Client
    package: Package
    say: Callable[[str], None]
    reboot: bool = False
    ignore: tuple[str, ...] = ()
    timeout_s: float | None = None
    now_s: Callable[[], float] = time.monotonic
    sleep: Callable[[float], None] = time.sleep
    restart_vms: bool = field(default=False, kw_only=True)
    downtime: bool = field(default=False, kw_only=True)

    def run(self, renew_lock: Callable[[], None]) -> str:
        """Upgrade all hosts. Returns a summary for the user."""
        self.renew_lock = renew_lock
        here = self._own_host()
        self._check(self._call(requests.Releases()))
        self._wait(self._unready, START_S, "no host was changed")
        # Upgrade this host last, so that the admin can still repair a bad package's damage from here.
        hosts = sorted(self._hosts(), key=lambda host: host.node == here)
        self._check(hosts)
        names = [host.node for host in hosts]
        if self.reboot:
            self._check_reboots(hosts)
        for host in hosts:
            if not self._has_package(host):
                self._step(host.node, names, self._install, INSTALL_S)
        self._report_warnings()
        # Decided once: a voter that fails later must stop the upgrade, and cause no downtime.
        needed = {host.node for host in hosts if host.needed and self.downtime}
        for node in names if self.reboot else ():
            if self._release(node).rebooted:
                continue
            reboot = self._reboot_undrained if node in needed else self._reboot
            if node == here:
                reboot(node)
                return f"all hosts run luc {self.package.version}; {here} reboots, and then takes VMs again"
            self._step(node, names, reboot, REBOOT_S)
        rebooted = ", and have rebooted with it" if self.reboot else ""
        return f"all hosts run luc {self.package.version}{rebooted}"

    def check(self) -> None:
        """Raise `Refused` if a host that answers cannot follow. Changes nothing."""
        self._check(hosts := self._call(requests.Releases()))
        if self.reboot and all(host.version for host in hosts):  # else a reboot may be under way
            self._check_reboots(hosts)

    def _own_host(self) -> str:
        return str(self._call(requests.Ping())["node"])

    def _hosts(self) -> list[HostRelease]:
        return sorted(self._call(requests.Releases()), key=lambda host: host.node)

    def _check(self, hosts: Iterable[HostRelease]) -> None:
        for host in hosts:
            if why := incompatibility(
                self.package, host.node, host.architecture, host.version, host.installed
            ):
                raise Refused(why, hint="no host was changed")
            refuse_skipped_release(self.package, host.node, host.version)
            if host.obstacle:
                raise Refused(host.obstacle, hint="no host was changed; upgrade it as it was installed")

    def _check_reboots(self, hosts: list[HostRelease]) -> None:
        for host in hosts:
            if host.needed and not (host.rebooted or self.downtime):
                hint = "--downtime accepts that the VMs of such hosts wait until their host is back"
                raise Refused(f"{host.node} cannot reboot without downtime: {host.needed}", hint=hint)
        if not self.restart_vms:
            due = {host.node for host in hosts if not (host.rebooted and self._has_package(host))}
            check_no_devices(self._call(requests.Ps()), due - {host.node for host in hosts if host.needed})

    def _has_package(self, host: HostRelease) -> bool:
        return host.version == host.installed == self.package.version

    def _step(self, node: str, names: list[str], work: Callable[[str], None], limit_s: float) -> None:
        self._before_step(partial(self._absent, names), f"the upgrade stops before {node}")
        running = {row.id for row in self._call(requests.Ps()) if row.state == "running" and not row.trouble}
        began_s = self.now_s()
        work(node)
        self._wait(partial(self._unhealthy, node, running), limit_s, f"the upgrade stops at {node}")
        self.say(f"{node}: healthy with luc {self.package.version}, after {self.now_s() - began_s:.0f} s")

    def _report_warnings(self) -> None:
        """Only the new release knows its upgrade steps, so its doctor is asked after the installations."""
        try:
            findings = self._call(requests.Doctor(everyone=True))
        except LucError as error:
            self.say(f"warning: {error.message}; luc doctor --all names the upgrade steps that remain")
            return
        hosts: dict[tuple[str, str, str], list[str]] = {}
        for found in findings:
            if found.status is not Status.OK:
                hosts.setdefault((found.check, found.text, found.fix), []).append(found.node)
        for (check, text, fix), nodes in hosts.items():
            self.say(f"warning: {listed(nodes, 10)}: {check}: {text}")
            if fix:
                self.say(f"  to repair there: {fix}")

    # --- What is done to a host ---------------------------------------------------------------------------

    def _install(self, node: str) -> None:
        host = self._release(node)
        if self._has_package(host):  # upgraded meanwhile
            return
        if not host.version:
            raise Unreachable(f"the upgrade stops before {node}, which does not answer", hint=AGAIN)
        self.say(f"{node}: upgrading from luc {host.version}")
        self._send(node)
        self._before_step(partial(self._working, node), f"the upgrade stops before {node}")
        self._call(requests.InstallPackage(node, self.package.sha256))

    def _drain(self, request: requests.Drain) -> DrainReport:
        """Ctrl-C is how an upgrade is cancelled. With a key, the drain outlives it, and can be undone."""
        tell = progress_printer(lambda line: self.say(f"  {line}"))
        try:
            return self.client.call(request, key=secrets.token_hex(8), on_event=tell)
        except KeyboardInterrupt:
            self.say(f"{request.node}: cancelling the drain")
            with suppress(LucError):
                row = self._call(requests.CancelOperation(self.client.operation_id))
                self.say(row.error.message if row.error else row.note)
            raise

    def _send(self, node: str) -> None:
        self.say(f"  sending {amount(self.package.path.stat().st_size)}")
        with self.package.path.open("rb") as file:
            while data := file.read(PIECE_BYTES):
                self._call(requests.SendPackage(node, file.tell() - len(data), data))

    # --- What is waited for -------------------------------------------------------------------------------

    def _asleep(self) -> Trouble | None:
        """The agents wake all hosts while the upgrade lock is held, and limit each host's time to wake."""
        rows = self._call(requests.Nodes())
        for state, text in (
            (PowerState.FAILED, "failed to wake"),
            (PowerState.WAKING, "is waking"),
            (PowerState.ASLEEP, "is asleep"),
        ):
            if node := next((row.name for row in rows if row.status == state), ""):
                hint = f"luc host power status {node} says why; luc host power on {node} tries again"
                return Trouble(f"{node} {text}", hint, under_way=state is PowerState.WAKING)
        return None

    def _unready(self) -> Trouble | None:
        if asleep := self._asleep():
            return asleep
        troubles = filter(None, map(self._busy, self._call(requests.Releases())))
        return next(troubles, None) or self._errors(self._call(requests.Doctor(everyone=True)))

    def _absent(self, names: list[str]) -> Trouble | None:
        alive = {row.name for row in self._call(requests.Nodes()) if row.status == "alive"}
        return next((self._asleep() or silent(node) for node in names if node not in alive), None)

    def _unhealthy(self, node: str, running: set[str]) -> Trouble | None:
        host = self._release(node)
        if busy := self._busy(host):
            return busy
        if not self._has_package(host):
            if host.failure:
                hint = f"{FOLDER / LOG} there says more; {AGAIN}"
                raise OperationFailed(f"the upgrade stops at {node}: {host.failure}", hint=hint)
            return Trouble(f"{node} runs luc {host.version}", f"journalctl -u luc-agent on {node} says why")
        # Check the VMs of all hosts: they may have images and replicas on this one.
        rows = [row for row in self._call(requests.Ps()) if row.id in running]
        if lost := [row.id for row in rows if row.state == "lost"]:
            return Trouble(f"no host reports {listed(lost, 3)}", "luc events says why")
        if self.downtime and (asleep := [it.id for it in rows if (it.node, it.state) == (node, "sleeping")]):
            return Trouble(f"{node} has not resumed {listed(asleep, 3)}", "luc events says why")
        if row := next((row for row in rows if row.trouble), None):
            return Trouble(f"{row.id} is {row.state}: {row.trouble}", "luc events says more")
        return self._errors(self._call(requests.ExamineHost(node)))

    def _errors(self, findings: Iterable[Finding]) -> Trouble | None:
        for found in findings:
            if found.status is Status.ERROR and found.check not in self._ignored:
                repair = f"to repair, on {found.node}: {found.fix}; " if found.fix else ""
                hint = f"{repair}--ignore {found.check} continues in spite of it"
                return Trouble(f"{found.node} fails the check {found.check}: {found.text}", hint)
        return None

"""`luc demo`: shows overload, drain and host failure on real or simulated guests, and narrates them.

Four hosts on two sites run a shop of 8 VMs. One host becomes overloaded while its neighbour is full. A DVMS
partition grows until it has a solution, and VMs migrate. A host is drained. The host then gets a
replicated VM, and is killed. The VM fails over, and its guest reads back what it wrote.

With real guests, a fifth host is an autonomous site. That site starts a VM while it is cut off.
"""

from __future__ import annotations

import secrets
import threading
import time
from collections.abc import Callable, Iterable
from contextlib import closing, suppress
from functools import partial
from pathlib import Path
from statistics import median
from typing import TypeVar

import msgspec

from lucos.api import requests
from lucos.api.answers import GuestRan
from lucos.api.client import Client
from lucos.api.requests import Request
from lucos.common.errors import EnvironmentMissing, OperationFailed, Unreachable
from lucos.images.mini import READY
from lucos.lab.demo_report import Account, CutEntry, Echo, Report, ViolationEntry
from lucos.lab.demo_scenario import (
    BUSY_PCT,
    CPUS,
    HOSTS,
    ORDERS,
    RTT_MS,
    SITES,
    busy_hosts,
    demo_ve,
    orders_ve,
)
from lucos.lab.host import STORE
from lucos.lab.lab import LabState, lab_cut, lab_down, lab_heal, lab_kill, lab_together, lab_up
from lucos.lab.processes import PATIENCE_S, wait_until
from lucos.lab.record import read_record
from lucos.model import Event, VirtualEnvironment
from lucos.storage.library import Library
from lucos.storage.mini import install_mini

LAB = "demo"
_AUTONOMOUS = f"s{SITES + 1}"
_ATTEMPTS, _ATTEMPT_S = 5, 60.0

Answer = TypeVar("Answer")

# An agent takes a reading each second, and the weight of earlier ones halves with each.
_READING_S, _READINGS_SKIPPED, _READINGS = 1.0, 2, 3
_ROUNDS_MAX, _TOLERANCE = 4, 0.15


def run_demo(*, simulated: bool = False, report: Path | None = None, say: Echo = print) -> Report:
    """Run the demo; raises `LucError` when it cannot, or when something did not happen."""
    if simulated:
        from lucos.lab.demo_simulated import run_simulated

        account = run_simulated(say)
    else:
        account = _run_real(say)
    account.close()
    if report is not None:
        report.write_bytes(msgspec.json.format(msgspec.json.encode(account.report), indent=2) + b"\n")
        say(f"The report is in {report}.")
    return account.report


def _run_real(say: Echo) -> Account:
    try:
        with closing(Library(STORE.parent)) as images:
            install_mini(images, progress=say)
        ve = demo_ve()
        hosts, sites = HOSTS + 1, SITES + 1
        account = Account(Report(hosts, len(ve.vms) + 2, {}), say, time.time())
        with account.phase("lab", f"A lab: {hosts} hosts on {sites} sites, {RTT_MS:g} ms apart"):
            lab = lab_up(
                LAB, nodes=hosts, sites=sites, rtt_ms=RTT_MS, cpus=CPUS, autonomous=[_AUTONOMOUS], say=say
            )
    except EnvironmentMissing as error:
        hint = f"{error.hint}; or try luc demo --simulated, which needs neither root nor QEMU"
        raise EnvironmentMissing(error.message, hint=hint.removeprefix("; or ")) from None
    try:
        lab_together(lab)
        _Demo(lab, ve, account, say).play()
    finally:
        with account.phase("down", "Everything is taken down"):
            lab_down(LAB, say=say)
    return account


# Loads for a lab's guests, chosen by measurement.
# What a workload costs depends on the machine, on emulation, and on whatever else runs there.
def wait_booted(lab: str, vms: Iterable[str]) -> None:
    """Return when the mini guests are up, and their boots have faded from what hosts measure."""
    folders = read_record(lab).consoles.values()

    def up(vm: str) -> bool:
        logs = (folder / f"{vm}.log" for folder in folders)
        return any(log.exists() and READY.encode() in log.read_bytes() for log in logs)

    for vm in vms:
        wait_until(partial(up, vm), PATIENCE_S, f"the boot of {vm}", poll_s=0.2)
    time.sleep(_READING_S * _READINGS_SKIPPED)


def give_workload(client: Client, vm: str, workload: str) -> None:
    """Return when the guest has taken the workload, which it does once it has booted."""
    client.call(requests.Load(vm, workload, wait_s=PATIENCE_S), answer_timeout_s=2 * PATIENCE_S)


def calibrate(client: Client, vm: str, demand_pct: float, beside: str = "idle") -> tuple[str, float]:
    """Try `cpu:` workloads in the guest until its host measures about `demand_pct` for it.

    Returns the last one, which keeps running, and what was measured. `beside` is a part of each.
    """
    measured_pct, cpu_pct = demand_pct, round(0.8 * demand_pct)
    for _ in range(_ROUNDS_MAX):
        cpu_pct = min(max(round(cpu_pct * demand_pct / max(measured_pct, 1.0)), 1), 100)
        workload = f"cpu:{cpu_pct}" if beside == "idle" else f"{beside}+cpu:{cpu_pct}"
        give_workload(client, vm, workload)
        measured_pct = _measured_pct(client, vm)
        if abs(measured_pct - demand_pct) <= _TOLERANCE * demand_pct:
            break
    return workload, measured_pct


def _measured_pct(client: Client, vm: str) -> float:
    readings: list[float] = []
    for _ in range(_READINGS_SKIPPED + _READINGS):
        time.sleep(_READING_S)
        rows = client.call(requests.Ps(), answer_timeout_s=PATIENCE_S)
        readings.append(next((row.cpu_demand_pct for row in rows if row.id == vm), 0.0))
    return median(readings[_READINGS_SKIPPED:])


class _Demo:
    def __init__(self, lab: LabState, ve: VirtualEnvironment, account: Account, say: Echo) -> None:
        self._hosts = lab.cell_of(lab.hosts[0])
        self._autonomous = Client(lab.hosts[-1].socket)
        self._ve = ve
        self._account = account
        self._say = say
        self._client = Client(lab.hosts[0].socket)
        self._news = threading.Condition()

    def play(self) -> None:
        listener = threading.Thread(target=self._listen, daemon=True)
        listener.start()
        self._run_ve()
        self._overload()
        victim = self._hosts[-1].name
        self._drain(victim)
        self._fail_over(victim)
        self._cut_and_heal()
        self._finish()

    def _listen(self) -> None:
        def hear(event: Event) -> None:
            with self._news:
                self._account.hear(event)
                self._news.notify_all()

        # Ends when the lab goes down.
        with suppress(Unreachable):
            self._client.call(
                requests.Events(self._account.zero_s, limit=500, follow=True),
                on_event=hear,
                answer_timeout_s=None,
            )

    def _ask(self, request: Request[Answer]) -> Answer:
        return self._client.call(request, answer_timeout_s=2 * PATIENCE_S)

    def _comes(self, done: Callable[[], object], timeout_s: float) -> bool:
        with self._news:
            return bool(self._news.wait_for(done, timeout_s))

    def _wait(self, what: str, done: Callable[[], object]) -> None:
        if not self._comes(done, PATIENCE_S):
            hint = "luc demo --simulated shows the same without real guests"
            raise OperationFailed(f"{what}: not within {PATIENCE_S:g} s", hint=hint)

    def _places(self) -> dict[str, str]:
        rows = self._ask(requests.Ps())
        where = {row.id: row.node for row in rows if row.node}
        self._account.check_rules(self._ve.constraints, where)
        for row in rows:
            if row.state == "lost" and row.id not in self._account.report.vms_lost:
                self._account.report.vms_lost.append(row.id)
        return where

    def _run_ve(self) -> None:
        with self._account.phase("run", f"luc run: {len(self._ve.vms)} VMs in three tiers, with rules"):
            described = self._ask(requests.Info(self._hosts[0].name))
            facts = described.facts
            self._account.report.hypervisor = {k: facts.get(k) for k in ("kind", "accel", "qemu", "libvirt")}
            for rule in self._ve.constraints:
                self._say(f"  {rule}")
            self._ask(requests.Run(self._ve))
            for vm, node in sorted(self._places().items()):
                self._say(f"  {vm} on {node}")
        with self._account.phase("boot", "The guests boot"):
            wait_booted(LAB, [spec.id for spec in self._ve.vms])
            self._rest()

    def _rest(self) -> None:
        """Make all guests idle, and wait until no host is overloaded or in a DVMS partition."""
        for spec in self._ve.vms:
            give_workload(self._client, spec.id, "idle")
        self._settle()

    def _settle(self) -> None:
        def settled() -> bool:
            return not any(row.violation or row.partition for row in self._ask(requests.Nodes()))

        wait_until(settled, PATIENCE_S, "the end of all violations and partitions", poll_s=0.5)

    def _overload(self) -> None:
        with self._account.phase("overload", "A host gets more work than it has CPU"):
            for _ in range(_ATTEMPTS):
                if self._relieved():
                    self._places()
                    return
                self._say(
                    "The guests' CPU demand differs from the calibration: the machine's load has changed."
                )
                self._rest()
            raise OperationFailed(
                f"no overload was relieved in {_ATTEMPTS} attempts",
                hint="try again when the machine has less other work, or luc demo --simulated",
            )

    def _relieved(self) -> bool:
        """Overload one host. Return whether the overload was detected, then resolved by a migration."""
        hosts, report, where = self._hosts, self._account.report, self._places()
        on = {host.name: sorted(vm for vm, node in where.items() if node == host.name) for host in hosts}
        busiest, neighbour = busy_hosts({host.name: host.site for host in hosts}, where)
        workload, demand_pct = calibrate(self._client, on[neighbour][0], BUSY_PCT)
        self._say(
            f"On this machine the workload {workload} wants {demand_pct:.0f} % of a core. "
            f"A host has {100 * CPUS:.0f} %.\n"
            f"Two VMs of {busiest} get so busy. {neighbour}, its neighbour, has one such and no room."
        )
        violations, migrations = len(report.violations), len(report.migrations)
        for vm in on[busiest][:2]:
            give_workload(self._client, vm, workload)

        def overloads() -> list[ViolationEntry]:
            return [entry for entry in report.violations[violations:] if entry.node == busiest]

        def moved() -> bool:
            return any(entry.source == busiest for entry in report.migrations[migrations:])

        return (
            self._comes(overloads, _ATTEMPT_S)
            and self._comes(moved, _ATTEMPT_S)
            and self._comes(lambda: overloads()[-1].end_s, _ATTEMPT_S)
        )

    def _drain(self, victim: str) -> None:
        self._rest()
        with self._account.phase("drain", f"luc host drain {victim}: its VMs move away"):
            report = self._ask(requests.Drain(victim, timeout_s=PATIENCE_S))
            if report.stuck:
                raise OperationFailed(f"{victim} could not be drained: {report.stuck}")
            self._settle()

    def _fail_over(self, victim: str) -> None:
        report = self._account.report
        with self._account.phase("replicate", f"{victim} returns, and gets {ORDERS}, a VM with restart"):
            self._ask(requests.Undrain(victim))
            self._ask(requests.Run(orders_ve()))
            give_workload(self._client, ORDERS, "idle")
            self._settle()
            if self._places()[ORDERS] != victim:
                self._ask(requests.Migrate(ORDERS, victim))
            wait_until(self._replicated, PATIENCE_S, f"the replica of {ORDERS}", poll_s=0.5)
            order = self._write_order(self._client)
        with self._account.phase("kill", f"{victim} is killed: agent, libvirtd, guest and all"):
            self._account.killed(victim, time.time())
            lab_kill(LAB, victim)
            survivors, detections = len(self._hosts) - 1, report.detections
            self._wait("detection", lambda: len({entry.by for entry in detections}) == survivors)
            self._wait(f"the failover of {ORDERS}", lambda: report.failovers)
            self._check_order(self._client, order)
            report.failovers[0].data = order

    def _cut_and_heal(self) -> None:
        site, client = _AUTONOMOUS, self._autonomous
        boot_id = "cat /proc/sys/kernel/random/boot_id"
        with self._account.phase("cut", f"luc lab cut {site}: the autonomous site loses its uplink"):
            lab_cut(LAB, [site])
            cut_s = time.monotonic()
            client.call(requests.Run(orders_ve()), answer_timeout_s=2 * PATIENCE_S)
            self._say(f"  luc run in {site}: the site has started its own {ORDERS}")
            self._wait_for_site(reachable=False)
            order = self._write_order(client)
            boot = self._in_guest(client, boot_id)
        with self._account.phase("heal", f"luc lab heal: {site} is reconnected"):
            lab_heal(LAB)
            entry = CutEntry(site, round(time.monotonic() - cut_s, 2), ORDERS, order)
            self._wait_for_site(reachable=True)
            self._check_order(client, order)
            if self._in_guest(client, boot_id) != boot:
                raise OperationFailed(f"{ORDERS} of {site} restarted when the site was reconnected")
            self._say("  The guest has kept its data, and has not restarted.")
            self._account.report.cuts.append(entry)

    def _wait_for_site(self, *, reachable: bool) -> None:
        def shown() -> bool:
            rows = self._ask(requests.SiteLs())
            return any(row.name == _AUTONOMOUS and reachable != bool(row.error) for row in rows)

        text = f"luc site ls on h1: {_AUTONOMOUS} is {'reachable' if reachable else 'unreachable'}"
        wait_until(shown, PATIENCE_S, text, poll_s=0.5)
        self._say(f"  {text}")

    def _replicated(self) -> bool:
        disks = self._ask(requests.Disks(volumes=True))
        return any(row.vm == ORDERS and row.safety.startswith("replicated") for row in disks)

    def _write_order(self, client: Client) -> str:
        order = f"order-{secrets.token_hex(4)}"
        self._in_guest(client, f"echo {order} >/disk/orders && sync /disk/orders")
        return order

    def _check_order(self, client: Client, order: str) -> None:
        found = self._in_guest(client, "cat /disk/orders")
        if found != order:
            raise OperationFailed(f"{ORDERS} lost data: the guest wrote {order!r}, and read {found!r}")

    def _in_guest(self, client: Client, line: str) -> str:
        """Run a shell command in `ORDERS` as soon as its guest agent answers, and return the output."""

        def run(line: str) -> GuestRan:
            return client.call(requests.Exec(ORDERS, line, PATIENCE_S), answer_timeout_s=2 * PATIENCE_S)[0]

        # A guest takes workloads on another port, which can answer before libvirt has connected to the agent.
        wait_until(lambda: run("true").code == 0, PATIENCE_S, f"the guest agent of {ORDERS}", poll_s=0.2)
        self._say(f"  luc exec {ORDERS} '{line}'")
        ran = run(line)
        if ran.code != 0:
            raise OperationFailed(f"{line!r} failed in {ORDERS}: {ran.error or ran.err}")
        if output := ran.out.strip():
            self._say(f"  {output}")
        return output

    def _finish(self) -> None:
        with self._account.phase("check", "The VMs of the other sites, once more"):
            where = self._places()
            for row in self._ask(requests.Nodes()):
                vms = sorted(vm for vm, node in where.items() if node == row.name)
                self._say(f"  {row.name} ({row.site}, {row.status}): {', '.join(vms) or 'no VMs'}")
            missing = [vm.id for vm in self._ve.vms if vm.id not in where]
            self._account.report.vms_lost += [vm for vm in missing if vm not in self._account.report.vms_lost]

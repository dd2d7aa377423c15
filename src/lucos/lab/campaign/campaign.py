"""A campaign: a seeded sequence of real faults while VEs run, migrate, are checkpointed and suspended."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from contextlib import closing, suppress
from functools import partial
from pathlib import Path
from typing import Any

import msgspec

from lucos.api import requests
from lucos.api.answers import VmRow
from lucos.api.client import Client
from lucos.api.requests import Request
from lucos.common.errors import LucError, OperationFailed, Unreachable
from lucos.common.retries import Attempts, poll
from lucos.environments.durability import volumes_of
from lucos.environments.vefile.reader import parse_ve
from lucos.lab import lab
from lucos.lab.campaign.injection import Injection
from lucos.lab.campaign.lab_testbed import LabTestbed
from lucos.lab.campaign.observer import Observer, Stamp
from lucos.lab.campaign.report import Report, Row
from lucos.lab.campaign.testbed import Ground
from lucos.lab.host import STORE
from lucos.lab.processes import wait_until
from lucos.model import Event, VirtualEnvironment
from lucos.model.conditions import ConditionKind
from lucos.model.events import EventKind
from lucos.simulator.campaign import Fault, Kind, Meanwhile, draw
from lucos.simulator.campaign.faults import CONDITIONS
from lucos.storage.library import Library
from lucos.storage.mini import install_mini
from lucos.volumes.lineage import display_name

HELD_S = 15.0
"""How long a fault lasts before it is repaired: longer than a lease."""
CALM_S = 180.0
RESTART_S = 60.0
"""How long a killed or hung guest may take to be restarted, before the fault is injected again."""
TRIES = 3
CONDITION_S = 120.0
"""How long a host may take to report a condition, to act on it, or to report its end."""
LONG_S = 400.0
EVENTS_MAX = 200
"""How many events a failure prints, as the hosts' logs go with the lab."""

_VE = """
[ve]
name = "{name}"
image = "mini"

[[vm]]
name = "vm"
count = {count}
workload = "tick+blocks"

[[disk]]
name = "{name}-data-{run:x}"
vm = "vm1"
size_gib = 1

[constraints]
plasma = "spread(vm[1..{count}]);"

[reliability]
restart = "always"
heartbeat_s = 5
"""
_HELD = frozenset(Kind) - {Kind.GUEST_KILLED, Kind.GUEST_HUNG, Kind.LIBVIRTD_KILLED}
# Prefixes of the events that show that an agent has detected a fault.
_NOTICED = (
    "member.",
    EventKind.VM_CRASHED,
    EventKind.VM_HUNG,
    EventKind.VM_LOST,
    EventKind.LEASE_LOST,
    EventKind.HYPERVISOR_CONNECTION_LOST,
)

Echo = Callable[[str], None]


def run_campaign(seed: int, count: int, report: Path | None = None, say: Echo = print) -> Report:
    """Run a campaign in a new lab and write the report. Raises `OperationFailed` if anything was lost."""
    with closing(Library(STORE.parent)) as images:
        install_mini(images, progress=say)
    name = f"campaign-{seed}"
    try:
        found = run_on(LabTestbed(name, say), seed, count, report, say)
    finally:
        lab.lab_down(name)
    if found.broken:
        raise OperationFailed(
            f"what must hold did not: {found.broken[0]}", hint=f"luc lab campaign --seed {seed}"
        )
    return found


def run_on(ground: Ground, seed: int, count: int, report: Path | None = None, say: Echo = print) -> Report:
    """Run a campaign on hosts that have the image `mini`, write the report and print its summary."""
    if missing := [kind for kind in Kind if kind not in ground.kinds]:
        say(f"faults left out: {', '.join(missing)}")
    campaign = Campaign(f"campaign-{seed}", seed, say, ground)
    try:
        for fault in draw(seed, count, ground.kinds):
            campaign.go_through(fault)
        campaign.check_checkpoints()
        campaign.check_disks()
    finally:
        campaign.close()
        if report is not None:
            report.write_bytes(campaign.report.to_json())
            say(f"the report is in {report}")
    for line in campaign.report.summary():
        say(line)
    return campaign.report


class Campaign:
    """Runs two VEs on the hosts of `ground`, or in a new lab if there is no `ground`."""

    def __init__(self, name: str, seed: int, say: Echo, ground: Ground | None = None) -> None:
        self.report = Report(seed)
        self._say = say
        self._name = name
        self._busy: dict[str, threading.Thread] = {}
        self._checkpoints: list[str] = []
        self._read: set[bytes] = set()
        self._ground = ground or LabTestbed(name, say)
        # The store keeps the data disks of an aborted campaign, whose last writes went with its hosts.
        described = partial(_VE.format, run=int(time.time()))
        self.ves = [parse_ve(described(name=ve, count=count)) for ve, count in (("shop", 3), ("blog", 2))]
        self.vms = [vm.id for ve in self.ves for vm in ve.vms]
        self._volumes = volumes_of(vm for ve in self.ves for vm in ve.vms)
        consoles = {host: self._ground.state_dir(host) / "console" for host in self._ground.hosts}
        self._observer = Observer(consoles, self.vms)
        self._injection = Injection(self._ground, lambda: {row.id: row.node for row in self._ps()})
        for ve in self.ves:
            self._client().call(requests.Run(ve, timeout_s=300.0), answer_timeout_s=300.0)
        self._began_s = time.time()
        self._calm("the start")

    def close(self) -> None:
        self._observer.close()
        ledger = self._observer.ledger
        self.report.ran_twice = self._observer.ran_twice
        self.report.data_lost = [*map(str, ledger.setbacks()), *ledger.damaged]
        self.report.blocks_flushed = sum(max(ledger.flushed(v).values(), default=0) for v in self._volumes)

    # --- queries ----------------------------------------------------------------------------------------

    def _client(self) -> Client:
        """A client of any agent that answers."""
        for host in self._ground.hosts:
            client = self._ground.client(host)
            with suppress(LucError):
                client.call(requests.Ps())
                return client
        raise Unreachable(f"no agent of {self._name} answers")

    def _ps(self) -> list[VmRow]:
        return self._client().call(requests.Ps())

    def _new_events(self) -> list[Event]:
        """The events logged since the last call. A skewed clock may have dated some in the future."""
        found = []
        for host in self._ground.hosts:
            file = self._ground.state_dir(host) / "events.jsonl"
            for line in file.read_bytes().splitlines() if file.exists() else ():
                if line not in self._read:
                    self._read.add(line)
                    with suppress(msgspec.MsgspecError):  # cut short by a crash
                        found.append(msgspec.json.decode(line, type=Event))
        return sorted(found, key=lambda event: event.time_s)

    # --- a fault ----------------------------------------------------------------------------------------

    def go_through(self, fault: Fault) -> None:
        """Start the concurrent operation, inject the fault, repair it, and wait until everything runs."""
        meant = self._begin(fault)
        time.sleep(fault.after_s)
        target = self._injection.target(fault)
        before = {vm: self._observer.last(vm) for vm in self.vms}
        noticed_s: list[float] = []
        if fault.kind in CONDITIONS:
            hit_s, *noticed_s = self._inject_condition(fault.kind, target)
        else:
            hit_s = self._hit(fault.kind, target, before.get(target) if target in meant else None)
        self._calm(f"{fault.kind} ({target}) during {fault.meanwhile}")
        events = [event for event in self._new_events() if hit_s <= event.time_s <= time.time()]
        noticed_s += [event.time_s for event in events if event.kind.startswith(_NOTICED)]
        restarted_s = [0.0]
        for vm, stamp in before.items():
            last = self._observer.last(vm)
            if stamp and last and last.boot != stamp.boot:
                restarted_s.append(self._observer.began_s(vm, last.boot) - hit_s)
        row = Row(
            fault.kind,
            target,
            round(hit_s - self._began_s, 1),
            round(noticed_s[0] - hit_s, 1) if noticed_s else 0.0,
            round(max(restarted_s), 1),
            round(max(self._observer.silence_s(vm, hit_s) for vm in meant), 1),
        )
        self.report.faults.append(row)
        self._say(
            f"{len(self.report.faults):3}  {row.at_s:6.0f} s  {row.kind:24} {row.target:10} during "
            f"{fault.meanwhile:10}  noticed {row.detected_s:4.1f}  restarted {row.restarted_s:5.1f}  "
            f"unavailable {row.unavailable_s:5.1f}"
        )

    def _hit(self, kind: Kind, target: str, before: Stamp | None) -> float:
        """Inject and repair a fault, and return when it began. A hit guest must reboot after `before`.

        A guest that was migrating may have escaped the fault, so it is hit again.
        """
        for _ in range(TRIES):
            hit_s = time.time()
            repair = self._injection.inflict(kind, target)
            try:
                if kind in _HELD:
                    time.sleep(HELD_S)
            finally:
                repair()
            if before is None or self._restarts(target, before):
                return hit_s
        self.report.lost.append(f"{target} was not started again after {kind}")
        return hit_s

    def _inject_condition(self, kind: Kind, host: str) -> tuple[float, float]:
        """Keep a fault up until its host reports the condition. Return when both began.

        Raises `LucError` if the host does not report it or its end, or no VM leaves a drive that fills up.
        """
        wanted, hit_s = CONDITIONS[kind], time.time()

        def reports(there: bool) -> bool:
            with suppress(LucError):
                row = next(row for row in self._client().call(requests.Nodes()) if row.name == host)
                answers = row.memory_capacity_mib > 0
                return answers and there == any(each.kind == wanted for each in row.conditions)
            return False

        def running() -> set[str]:
            return {row.id for row in self._ps() if row.node == host and row.state == "running"}

        repair = self._injection.inflict(kind, host)
        try:
            wait_until(lambda: reports(True), CONDITION_S, f"the condition {wanted} of {host}", poll_s=1.0)
            noticed_s = time.time()
            if wanted is ConditionKind.DISK and (had := running()):
                wait_until(lambda: bool(had - running()), CONDITION_S, f"a VM that leaves {host}", poll_s=1.0)
            time.sleep(max(hit_s + HELD_S - time.time(), 0.0))
        finally:
            repair()
        if wanted is not ConditionKind.LINK:  # a link condition lasts for five minutes
            wait_until(lambda: reports(False), CONDITION_S, f"the end of {wanted} on {host}", poll_s=1.0)
        return hit_s, noticed_s

    def _restarts(self, vm: str, before: Stamp) -> bool:
        """Wait until the guest has a new boot id. A hung guest keeps ticking until the hang is detected."""
        return poll(lambda: not (last := self._observer.last(vm)) or last.boot != before.boot, 0.2, RESTART_S)

    def _begin(self, fault: Fault) -> list[str]:
        """Start the operation that runs during the fault. Return the VMs that must run throughout."""
        ve = self.ves[fault.pick // 3 % len(self.ves)]
        others = [vm for vm in self.vms if vm not in {spec.id for spec in ve.vms}]
        match fault.meanwhile:
            case Meanwhile.MIGRATE:
                node = self._ground.hosts[fault.pick // 5 % len(self._ground.hosts)]
                self._do(ve, requests.Migrate(ve.vms[0].id, node))
            case Meanwhile.CHECKPOINT:
                # Give it a note, since newer checkpoints replace those without one.
                self._do(ve, requests.Checkpoint(ve.name, "campaign"))
            case Meanwhile.SUSPEND:
                self._do(ve, requests.Suspend(ve.name))
                return others
            case _:
                pass
        return self.vms

    def _do(self, about: VirtualEnvironment, request: Request[Any]) -> None:
        """Send a request in the background, as a fault may make it hang or fail."""
        if about.name in self._busy and self._busy[about.name].is_alive():
            return
        client = self._client()

        def do() -> None:
            with suppress(LucError):
                answer = client.call(request, answer_timeout_s=LONG_S)
                if isinstance(request, requests.Checkpoint):
                    self._checkpoints += [outcome.image for outcome in answer if outcome.ok]

        self._busy[about.name] = threading.Thread(target=do, daemon=True)
        self._busy[about.name].start()

    # --- what must hold ---------------------------------------------------------------------------------

    def _calm(self, after: str) -> None:
        """Wait until all VMs run, tick, write and keep their rules. On timeout, report that and raise."""
        for _ in Attempts(0.5, CALM_S):
            lost, broken = self._wrong()
            if not (wrong := lost + broken):
                return
        for event in [it for it in self._new_events() if not it.kind.startswith("member.")][-EVENTS_MAX:]:
            at_s = event.time_s - self._began_s
            self._say(f"{at_s:7.1f} s  {event.node}  {event.kind}  {event.subject}: {event.text}")
        self.report.constraints_broken += [f"{text} after {after}" for text in broken]
        self.report.lost += [f"{text} after {after}" for text in lost]
        raise OperationFailed(f"{wrong[0]} {CALM_S:g} s after {after}")

    def _wrong(self) -> tuple[list[str], list[str]]:
        """List what is lost and which rules are broken, and resume suspended VEs."""
        try:
            client = self._client()
            ves = {row.name: row for row in client.call(requests.Ves())}
            rows = {row.id: row for row in client.call(requests.Ps())}
            for name, row in ves.items():
                if row.state == "sleeping":
                    client.call(requests.Resume(name), answer_timeout_s=LONG_S)
        except LucError as error:
            return [error.message], []
        wrong = [f"VE {ve.name} is not on record" for ve in self.ves if ve.name not in ves]
        now_s = time.time()
        for vm in self.vms:
            stamp = self._observer.last(vm)
            if vm not in rows or rows[vm].state != "running":
                wrong.append(f"{vm} is {rows[vm].state if vm in rows else 'unknown'}")
            elif stamp is None or now_s - stamp.at_s > 2.0:
                wrong.append(f"{vm} prints no ticks")
        for volume in self._volumes:
            session = self._observer.ledger.latest(volume)
            if session is None or now_s - session.last_s > 3.0:
                wrong.append(f"nothing is flushed to {display_name(volume)}")
        broken = []
        for ve in self.ves:
            nodes = [rows[vm.id].node for vm in ve.vms if vm.id in rows]
            if len(set(nodes)) < len(nodes):
                broken.append(f"spread of {ve.name} is broken: {', '.join(nodes)}")
        return wrong, broken

    def check_checkpoints(self) -> None:
        """Check that each acknowledged checkpoint exists with all its data."""
        for image in self._checkpoints:
            with suppress(LucError):  # then it is reported as lost
                self._client().call(requests.Store(image), answer_timeout_s=LONG_S)
        self.report.checkpoints_lost += self._ground.lost_checkpoints(self._checkpoints)
        self._say(f"{len(self._checkpoints)} checkpoints were acknowledged, and have been checked")

    def check_disks(self) -> None:
        """Restart all guests, so that each reads back its blocks. `close` checks the results."""
        for ve in self.ves:
            if ve.name in self._busy:
                self._busy[ve.name].join()
        self._calm("the last fault")
        before = {volume: self._observer.ledger.latest(volume) for volume in self._volumes}
        for request in (requests.Stop, requests.Start):
            for ve in self.ves:
                self._client().call(request(ve.name), answer_timeout_s=LONG_S)

        def all_read() -> bool:
            return all(self._observer.ledger.latest(volume) is not was for volume, was in before.items())

        wait_until(all_read, CALM_S, "guests that have read their disks", poll_s=0.5)
        self._say(f"guests have read their {len(before)} disks again")

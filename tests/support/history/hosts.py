"""Simulated hosts whose guests flush numbered writes, and the faults of these hosts."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from functools import partial
from math import inf
from random import Random
from typing import NoReturn, TypeVar

from lucos.hypervisors.simulated.host import FleetSettings
from lucos.model import Event, Resources
from lucos.model import Platform as HostPlatform
from lucos.registry.encoding import value_of
from lucos.resources.host.settings import HostSettings
from lucos.simulator.cluster import SimulatedCluster
from lucos.simulator.invariants.cluster import InvariantViolated
from lucos.simulator.invariants.volumes import VolumeInvariants
from lucos.simulator.platform import HostPlan, Platform, SitePlan
from lucos.volumes.settings import VolumeSettings
from support.history.draws import LAN

T = TypeVar("T")


class Hosts:
    """The hosts, their guests and their faults. `out` are the hosts that have left or were removed."""

    test_file, write_s = "test_histories.py", 4.0

    def __init__(
        self, seed: int, count: int, capacity: Resources, fleet: FleetSettings, volumes: VolumeSettings | None
    ) -> None:
        self.seed, self.random = seed, Random(f"{seed}/history")
        self.luc = SimulatedCluster(
            seed,
            self._platform(count, capacity, fleet.link_mibps),
            overlay="oracle",
            host=HostSettings(capacity, notices=True, platform=HostPlatform(lans=(LAN,))),
            fleet=fleet,
            volumes=volumes,
            keep_events=False,
        )
        self.simulation, self.fleet, self.store = self.luc.simulation, self.luc.fleet, self.luc.fleet.store
        for cell in self.luc.cells:
            cell.storage.disks.drive_mib = dict.fromkeys(cell.names, 1 << 30)  # so all keepers go on looking
        self.invariants = self._invariants()
        self.lines: list[str] = []
        self.counts: Counter[str] = Counter()
        self.out: set[str] = set()
        self.troubles: dict[str, Callable[[], None]] = {}  # with how each ends
        self._broken = ""
        self.simulation.listeners.append(self._hear)
        self.simulation.schedule(self.write_s, self._write_on)

    def _platform(self, count: int, capacity: Resources, link_mibps: float) -> Platform:
        plans = tuple(HostPlan(f"h{n + 1}", "s1", capacity, link_mibps=link_mibps) for n in range(count))
        return Platform((SitePlan("s1"),), plans)

    def _invariants(self) -> VolumeInvariants:
        return VolumeInvariants(self.luc, self.fail)

    def note(self, text: str) -> None:
        self.lines.append(f"{self.simulation.now_s:8.3f} {text}")

    def _hear(self, event: Event) -> None:
        if (
            event.kind.startswith(("vm.", "ve.", "volume.", "actor.", "migration.", "backup."))
            and "progress" not in event.kind
        ):
            self.note(f"        {event.node}: {event.kind} {event.subject}: {event.text}")

    def fail(self, law: int | str, text: str) -> NoReturn:
        """The first finding counts: an actor or an operation may swallow the exception."""
        if not self._broken:
            self._broken = f"{f'invariant {law}' if isinstance(law, int) else law} broken: {text}"
            self.note(self._broken)
        replay = f"pytest tests/invariants/{self.test_file} --history-seed {self.seed} -s"
        raise InvariantViolated("\n".join((self._broken, *self.lines, f"replay: {replay}")))

    def check(self) -> None:
        for node, actor, error in self.simulation.failures:
            try:
                raise error
            except Exception:
                self.fail("an actor", f"{actor} on {node}: {error!r}")
        if self._broken:
            self.fail("", "")

    def pass_time(self, duration_s: float) -> None:
        self.simulation.run(self.simulation.now_s + duration_s)
        self.check()

    def records(self, prefix: str, kind: type[T]) -> dict[str, T]:
        found = sorted(self.luc.registry.records.items())
        return {key.removeprefix(prefix): value_of(r, kind) for key, r in found if key.startswith(prefix)}

    def write(self, share: float = 1.0) -> None:
        for _, disk in list(self.invariants.in_use()):
            if self.random.random() < share and (number := self.invariants.write(disk)):
                self.note(f"        {disk.host.name}: write {number} to {disk.volume}")
                self.counts["writes"] += 1

    def _write_on(self) -> None:
        self.write(0.3)
        self.simulation.schedule(self.random.uniform(0.0, 2 * self.write_s), self._write_on)

    # --- Faults ---------------------------------------------------------------------------------------

    @property
    def members(self) -> list[str]:
        return [name for name in self.luc.names if name not in self.out]

    def some_host(self) -> str:
        """Mostly one that has disks."""
        used = [
            host.name for host, disks in self.fleet.disks.on.items() if disks and host.name not in self.out
        ]
        return self.random.choice(used * 2 + self.members)

    def trouble(self, name: str, begin: Callable[[], None], end: Callable[[], None], lasts_s: float) -> None:
        if name in self.troubles:
            return
        self.note(f"! {name}")
        self.troubles[name], self.invariants.troubled_s = end, inf
        begin()
        self.simulation.schedule(lasts_s, lambda: self.troubles.get(name) is end and self.mend(name))

    def mend(self, name: str) -> None:
        self.note(f"! no longer: {name}")
        self.troubles.pop(name)()
        if not self.troubles:
            self.invariants.troubled_s = self.simulation.now_s

    def fault(self, host: str = "", kind: str = "", lasts_s: float = 0.0) -> None:
        luc, host = self.luc, host or self.some_host()
        lasts_s = lasts_s or self.random.choice((1.0, 8.0, 25.0, 25.0, 60.0))
        kind = kind or self.random.choice(
            ("off", "off", "cut", "cut", "agent", "upgrade", "store", "store", "vm")
        )
        self.counts[f"fault {kind}"] += 1
        if host in self.out:
            return
        if kind == "off":
            self.trouble(
                f"{host} is off", partial(luc.crash_host, host), partial(self._power_on, host), lasts_s
            )
        elif kind == "cut":
            self.trouble("a host is cut off", partial(self._cut, host), self._heal, lasts_s)
        elif kind == "store":
            away = self.random.choice(([host], luc.names))
            self.trouble("the store is away", partial(self._hide_store, away), self._show_store, lasts_s)
        elif kind == "vm" and (vms := sorted(self.fleet.running())):
            vm = self.random.choice(vms)
            self.trouble(f"{vm} crashes", partial(self.fleet.crash_vm, vm), lambda: None, 0.0)
        elif kind != "vm" and self.simulation.nodes[host].up:
            end = partial(luc.stop_agent if kind == "upgrade" else self._kill_agent, host)
            self.trouble(f"{host} has no agent", end, partial(self._start_agent, host), min(lasts_s, 25.0))

    def lose_replica_then_host(self) -> None:
        """The host of a replicated disk goes off soon after its replica's, which may be back by then."""
        disk = self.random.choice([disk for _, disk in self.invariants.in_use() if disk.replica])
        assert disk.replica
        first, second = disk.replica.host.name, disk.host.name
        self.fault(first, self.random.choice(("off", "cut")), self.random.choice((1.0, 3.0)))
        self.write()
        self.pass_time(self.random.choice((0.5, 2.0, 6.0)))
        self.fault(second, "off", self.random.choice((25.0, 60.0)))
        self.pass_time(15.0)

    def _power_on(self, host: str) -> None:
        if host not in self.out:
            self.luc.repair_host(host)

    def _cut(self, host: str) -> None:
        self.note(f"!   it is {host}")
        self.luc.cut([host])

    def _heal(self) -> None:
        self.luc.heal()
        self.fleet.disks.poll()

    def _hide_store(self, hosts: list[str]) -> None:
        self.note(f"!   for {', '.join(hosts)}")
        self.store.away.update(hosts)

    def _show_store(self) -> None:
        self.store.away.clear()
        self.fleet.disks.poll()

    def _kill_agent(self, host: str) -> None:
        assert self.luc.oracle
        self.simulation.nodes[host].crash()
        self.luc.oracle.crashed(host)

    def _start_agent(self, host: str) -> None:
        if host not in self.out:
            self.luc.start_agent(host)

    def take_out(self, host: str) -> None:
        """It has left or was removed, and is switched off."""
        assert self.luc.oracle
        self.out.add(host)
        if self.fleet.host(host).up:
            self.luc.crash_host(host)
        self.luc.oracle.left(host)
        self.invariants.troubled_s = max(self.invariants.troubled_s, self.simulation.now_s)

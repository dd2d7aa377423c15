"""Simulated users, who ask hosts for VMs: VMs that come and go, and VMs that boot again.

They are an actor on a machine of their own, and know of VMs only what host actors answer.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Sequence
from functools import partial
from random import Random

from lucos.actors import Actor, Calls, Message, World, address
from lucos.model import Boot, Kill, VmSpec
from lucos.resources.messages import HOST, Execute, Executed
from lucos.simulator.cluster import SimulatedCluster
from lucos.simulator.inputs.vms_table import Guest, Placer, Size, size_of, sizes_of
from lucos.simulator.scenario import Scenario
from lucos.simulator.workload.injectors import demands, generator

NODE, ACTOR = "clients", "clients"
_ANSWER_S = 120.0
_RETRY_S = 10.0
# Maximum age of the placer's snapshot of free capacity.
_REFRESH_S = 10.0


class _Asker(Actor):
    """Sends orders to host actors and matches their answers."""

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self.calls = Calls(world)

    def receive(self, message: Message, sender: str) -> None:  # noqa: ARG002
        self.calls.settle(message)


class Clients:
    """The [arrivals] of `scenario` in `cluster`, their times counted from now, and `restart` for others.

    `begins` and `ends` are called with a VM that has booted, or is about to stop. `wanted_pct` is what the
    load last asked of each VM, `sizes` what each is promised.
    """

    def __init__(self, cluster: SimulatedCluster, scenario: Scenario, seed: int) -> None:
        self.begins: list[Callable[[str], None]] = []
        self.ends: list[Callable[[str], None]] = []
        self.counts: Counter[str] = Counter()
        self.wanted_pct: dict[str, float] = {}
        self.sizes: dict[str, Size] = {}
        self._cluster = cluster
        self._simulation = cluster.simulation
        self._scenario = scenario
        self._over: set[str] = set()  # VMs whose life ended while they were lost
        self._random = Random(f"{seed}/clients")
        self._demands = generator(seed, "arrivals")
        self._asker: _Asker
        self._begin_s = cluster.simulation.now_s
        self._tries = scenario.arrivals.tries
        self._visits: list[Guest] = []
        self._placer: Placer | None = None
        self._polled_s = 0.0
        node = cluster.simulation.add_node(NODE, lambda node: node.spawn(ACTOR, self._hire))
        node.start()
        if scenario.arrivals.interval_s:
            self._wait()

    def _hire(self, world: World) -> _Asker:
        self._asker = _Asker(world)
        return self._asker

    def restart(self, spec: VmSpec, host: str) -> None:
        """Boot a VM that was lost, on `host` if it can be."""
        if spec.id not in self._over and not self._cluster.fleet.where(spec.id):
            self._boot(spec, host, self._scenario.arrivals.tries, lambda: None)

    # --- VMs of a trace -----------------------------------------------------------------------------------

    def expect(self, guests: Sequence[Guest]) -> None:
        """Schedule the arrivals and departures of a trace's VMs. Unplaced initial VMs count as refused."""
        self._visits = sorted((g for g in guests if g.start_s > 0), key=lambda g: g.start_s, reverse=True)
        for guest in guests:
            if guest.start_s <= 0:
                if self._cluster.fleet.where(guest.name):
                    self._leaves(guest)
                else:
                    self.counts["refused"] += 1
        self._next_visit()

    def _next_visit(self) -> None:
        if self._visits:
            at_s = self._begin_s + self._visits[-1].start_s
            self._simulation.schedule(at_s - self._simulation.now_s, self._visit)

    def _visit(self) -> None:
        """Boot all VMs that arrive at this instant."""
        start_s = self._visits[-1].start_s
        while self._visits and self._visits[-1].start_s <= start_s:
            guest = self._visits.pop()
            self.counts["arrived"] += 1
            size = guest.size
            ve = guest.name.partition(".")[0]
            spec = VmSpec(guest.name, ve, "mini", cpu=size.cpus, memory_mib=size.memory_mib)
            self._offer(spec, self._tries, partial(self._leaves, guest))
        self._next_visit()

    def _leaves(self, guest: Guest) -> None:
        if guest.end_s < self._scenario.duration_s:
            left_s = self._begin_s + guest.end_s - self._simulation.now_s
            self._simulation.schedule(max(left_s, 0.0), lambda: self._depart(guest.name))

    def _offer(self, spec: VmSpec, tries: int, runs: Callable[[], None]) -> None:
        """Choose a host by the scenario's placement strategy, and boot the VM there."""
        if self._scenario.vms.placement not in ("first-fit", "best-fit"):
            self._boot(spec, self._random.choice(self._cluster.names), tries, runs)
            return
        if self._placer is None or self._simulation.now_s > self._polled_s + _REFRESH_S:
            self._placer, self._polled_s = self._poll(), self._simulation.now_s
        host = self._placer.place(self._size_of(spec))
        if host is None:
            self.counts["refused"] += 1
        else:
            self._boot(spec, self._cluster.names[host], tries, runs)

    def _size_of(self, spec: VmSpec) -> Size:
        return self.sizes.get(spec.id) or Size(spec.cpu, spec.memory_mib)

    def _poll(self) -> Placer:
        """A placer with the hosts' current free capacity."""
        placer = Placer(self._scenario.vms, self._cluster.platform.hosts, self._random, 1)
        for number, host in enumerate(map(self._cluster.fleet.host, self._cluster.names)):
            for domain in host.domains.values():
                placer.take(number, self._size_of(domain.spec))
            if not host.up or host.standby:
                placer.close(number)
        return placer

    # --- VMs that come and go -----------------------------------------------------------------------------

    def _wait(self) -> None:
        delay_s = self._random.expovariate(1.0 / self._scenario.arrivals.interval_s)
        self._simulation.schedule(delay_s, self._arrive)

    def _arrive(self) -> None:
        arrivals, size = self._scenario.arrivals, self._size()
        self.counts["arrived"] += 1
        name = f"new.vm{self.counts['arrived']}"
        spec = VmSpec(name, "new", "mini", cpu=size.cpus, memory_mib=size.memory_mib)
        self.wanted_pct[name] = float(demands(self._scenario.load, self._demands, 1)[0]) * size.cpu
        lifetime_s = self._random.expovariate(1.0 / arrivals.lifetime_s) if arrivals.lifetime_s else 0.0

        def runs() -> None:
            if lifetime_s:
                self._simulation.schedule(lifetime_s, lambda: self._depart(name))

        self.sizes[name] = size
        self._offer(spec, arrivals.tries, runs)
        self._wait()

    def _size(self) -> Size:
        """The size of the next arriving VM. Kinds are weighted by their number of VMs."""
        table = self._scenario.vms
        if not table.kind:
            return sizes_of(table, 1)[0]
        (kind,) = self._random.choices(table.kind, [kind.number for kind in table.kind])
        return size_of(table, kind)

    def _depart(self, vm: str) -> None:
        where = self._cluster.fleet.where(vm)
        for tell in self.ends:
            tell(vm)
        if not where:
            self._over.add(vm)
            return

        def answered(answer: Executed | None) -> None:
            if answer is not None and answer.ok:
                self.counts["departed"] += 1
            else:
                # Retry later: the VM may be migrating.
                self._simulation.schedule(_RETRY_S, lambda: self._depart(vm))

        self._ask(where, lambda call: Execute(call, Kill(vm, where), "its life is over"), answered)

    # --- Boots --------------------------------------------------------------------------------------------

    def _boot(self, spec: VmSpec, host: str, tries: int, runs: Callable[[], None]) -> None:
        """Boot the VM on `host`. On failure choose a host again, up to `tries` attempts in all."""

        def answered(answer: Executed | None) -> None:
            if answer is not None and answer.ok:
                self._cluster.fleet.set_demand(spec.id, self.wanted_pct.get(spec.id, 0.0))
                for tell in self.begins:
                    tell(spec.id)
                if spec.id in self._over:
                    self._depart(spec.id)
                else:
                    runs()
            elif tries > 1 and not self._cluster.fleet.where(spec.id):
                self._placer = None  # what was known of hosts is out of date
                self._offer(spec, tries - 1, runs)
            else:
                self.counts["refused"] += 1

        self._ask(host, lambda call: Execute(call, Boot(spec.id, host), "asked to run", spec), answered)

    def _ask(
        self, host: str, order: Callable[[int], Execute], then: Callable[[Executed | None], None]
    ) -> None:
        self._asker.calls.ask(address(host, HOST), order, _ANSWER_S, then)

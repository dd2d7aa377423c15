"""The users of VEs with published ports. They move from site to site, and hosts report their traffic.

Their latency is measured from the platform's round trips and the VMs' true places, not from what hosts think.
"""

from __future__ import annotations

from collections import Counter
from functools import partial
from ipaddress import IPv4Address
from itertools import combinations
from random import Random
from typing import Any

import numpy as np

from lucos.actors import Actor, Calls, Message, Reminder, World, address, perform
from lucos.environments.messages import ENVIRONMENTS, RunVe
from lucos.environments.records.ves import VES
from lucos.environments.vefile.reader import parse_ve
from lucos.model import Event, VmState
from lucos.model.events import EventKind
from lucos.networks.traffic import NEAR, REPORT_S, Flow, TrafficReport
from lucos.simulator.cluster import SimulatedCluster
from lucos.simulator.inputs.users_table import UsersTable
from lucos.simulator.workload.injectors import generator

NODE = "users"
START_S = 60.0
FIRST_PORT = 20_000
_FIRST_ADDRESS = IPv4Address("198.18.0.1")  # RFC 2544 keeps this range for benchmarks
_VE = """
[ve]
name = "{name}"
image = "mini"
[[vm]]
name = "web"
count = {table.vms}
memory_mib = {table.memory_mib}
workload = "cpu:20"
{rule}
[[publish]]
port = {port}
to = "web:7"
[reliability]
restart = "on-failure"
restart_from = "checkpoint"
"""


class _Report(Reminder, frozen=True):
    pass


class _Crowd:
    """The users of one VE. Their movements depend only on the seed, so all rules face the same users."""

    def __init__(self, number: int, table: UsersTable, sites: int, seed: int) -> None:
        self.name, self.port = f"app{number + 1}", FIRST_PORT + number
        self.vms = [f"{self.name}.web{n + 1}" for n in range(table.vms)]
        self._table, self._sites = table, sites
        self._random = Random(f"{seed}/users/{number}")
        self._before = self._site = self._random.randrange(sites)
        self._left_s, self._leaves_s = 0.0, table.stay_s * self._random.random()

    def shares(self, at_s: float) -> list[float]:
        """The share of the users at each site."""
        table = self._table
        if at_s >= self._leaves_s:
            self._before = self._site
            self._site = (self._site + self._random.randrange(1, self._sites)) % self._sites
            self._left_s = at_s
            self._leaves_s = at_s + table.travel_s + table.stay_s * self._random.uniform(0.5, 1.5)
        arrived = min(1.0, (at_s - self._left_s) / table.travel_s) if table.travel_s else 1.0
        shares = [table.scattered / self._sites] * self._sites
        shares[self._before] += (1 - table.scattered) * (1 - arrived)
        shares[self._site] += (1 - table.scattered) * arrived
        return shares


class Users(Actor):
    """Starts the VEs of `table`, and uses them from then on."""

    def __init__(self, world: World, cluster: SimulatedCluster, table: UsersTable, seed: int) -> None:
        super().__init__(world)
        self._cluster, self._table, self._calls = cluster, table, Calls(world)
        self._begin_s = world.now_s()
        self._chance = generator(seed, "users")
        hosts: dict[str, list[str]] = {}
        for host in cluster.platform.hosts:
            hosts.setdefault(host.site, []).append(host.name)
        self._hosts = list(hosts.values())
        self._site_of = {host: site for site, names in enumerate(self._hosts) for host in names}
        link, sites = cluster.simulation.network.link, range(len(hosts))
        self._rtt_ms = np.array([[link(a[0], b[0]).rtt_ms for b in self._hosts] for a in self._hosts])
        placements = combinations(sites, min(table.vms, len(sites)))
        self._placed_ms = np.array([self._rtt_ms[list(at)].min(axis=0) for at in placements])
        self._crowds = [_Crowd(number, table, len(sites), seed) for number in range(table.ves)]
        self._names = {vm for crowd in self._crowds for vm in crowd.vms}
        self._fixed_ms = np.zeros((table.ves, len(self._placed_ms)))
        self._trips = self._unserved = self._waited_ms = self._best_ms = 0.0
        self._moves: Counter[str] = Counter()
        cluster.simulation.listeners.append(self._hear)
        for crowd in self._crowds:
            perform(self._start(crowd))
        world.after(REPORT_S, _Report())

    def receive(self, message: Message, _sender: str) -> None:
        if isinstance(message, _Report):
            self.world.after(REPORT_S, _Report())
            self._use()
        else:
            self._calls.settle(message)

    def summary(self) -> dict[str, Any]:
        """Mean round trips: actual, optimal with free migrations, and optimal with a fixed placement."""
        if not self._trips:
            return {"unserved_percent": 100.0}
        mean_ms, best_ms, fixed_ms = (
            self._table.rtt_ms + float(total_ms) / self._trips
            for total_ms in (self._waited_ms, self._best_ms, self._fixed_ms.min(axis=1).sum())
        )
        return {
            "latency_ms": mean_ms,
            "best_ms": best_ms,
            "best_fixed_ms": fixed_ms,
            "ratio": mean_ms / best_ms,
            "moves": self._moves["between"] + self._moves["within"],
            "moves_between_sites": self._moves["between"],
            "unserved_percent": 100 * self._unserved / (self._trips + self._unserved),
        }

    def _hear(self, event: Event) -> None:
        if event.kind == EventKind.MIGRATION_END and event.subject in self._names:
            ends = {self._site_of[str(event.data[end])] for end in ("source", "destination")}
            self._moves["between" if len(ends) > 1 else "within"] += 1

    async def _start(self, crowd: _Crowd) -> None:
        rule = 'near = "users"' if self._table.near else ""
        ve = parse_ve(_VE.format(name=crowd.name, table=self._table, rule=rule, port=crowd.port))
        while not self._running(crowd):
            await self._calls.pause(self.world.random.uniform(0.0, START_S))
            if VES.key(crowd.name) not in self._cluster.registry.records:
                host = address(self.world.random.choice(self._cluster.names), ENVIRONMENTS)
                await self._calls.reply(host, partial(RunVe, ve=ve), START_S)
        for vm in crowd.vms:
            for life in self._cluster.fleet.lives(vm):
                life.disk.written += self._table.disk_gib << 10

    def _running(self, crowd: _Crowd) -> list[int]:
        """The sites of the VE's running VMs."""
        lives = (life for vm in crowd.vms for life in self._cluster.fleet.lives(vm))
        hosts = (life.host for life in lives if life.state is VmState.RUNNING and not life.incoming)
        return [self._site_of[host.name] for host in hosts if host.up]

    def _use(self) -> None:
        table, simulation = self._table, self._cluster.simulation
        shares = np.array([crowd.shares(self.world.now_s() - self._begin_s) for crowd in self._crowds])
        trips = self._chance.poisson(shares * table.count * table.trips_per_s * REPORT_S)
        flows: dict[str, list[Flow]] = {}
        for number, crowd in enumerate(self._crowds):
            if not (sites := self._running(crowd)):
                self._unserved += float(trips[number].sum())
                trips[number] = 0
                continue
            self._waited_ms += float(trips[number] @ self._rtt_ms[sites].min(axis=0))
            for site, packets in enumerate(trips[number].tolist()):
                if packets and (host := self._entry(site, number)):
                    peer, users = str(_FIRST_ADDRESS + site), round(table.count * shares[number, site])
                    flow = Flow(crowd.name, crowd.port, peer, table.rtt_ms / 1000, users, packets)
                    flows.setdefault(host, []).append(flow)
        placed_ms = trips @ self._placed_ms.T
        self._fixed_ms += placed_ms
        self._best_ms += float(placed_ms.min(axis=1).sum())
        self._trips += float(trips.sum())
        for host, carried in flows.items():
            simulation.transmit(host, NODE, NEAR, TrafficReport(REPORT_S, tuple(carried)))

    def _entry(self, site: int, number: int) -> str:
        """The host at which the users of a VE enter: always the same, while that is up."""
        hosts, nodes = self._hosts[site], self._cluster.simulation.nodes
        turn = (hosts[(number + n) % len(hosts)] for n in range(len(hosts)))
        return next((host for host in turn if nodes[host].up), "")


def add_users(cluster: SimulatedCluster, table: UsersTable, seed: int) -> Users:
    """Add the users of `table` to the simulation."""
    node = cluster.simulation.add_node(
        NODE, lambda node: node.spawn(NODE, lambda w: Users(w, cluster, table, seed))
    )
    node.start()
    users = node.actor(NODE)
    assert isinstance(users, Users)
    return users

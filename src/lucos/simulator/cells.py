"""The cells of a simulated cluster. The hosts of a cell share a registry, a membership and an image store."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field

import msgspec

from lucos.actors import Message, address
from lucos.actors.ports import Record
from lucos.actors.simulated.quorum import Quorum
from lucos.cluster.member_plan import Do, Seat, next_step
from lucos.environments.cluster_rules.record import CLUSTER_RULES
from lucos.hypervisors.simulated.fleet import SimulatedFleet
from lucos.overlay import MEMBERSHIP, Coordinate, Member
from lucos.overlay.detection_time import draw_detection_s
from lucos.simulator.oracle import OraclePlatform
from lucos.simulator.platform import HostPlan, Platform

MEMBERSHIP_PORT = 7411


@dataclass
class Pins:
    """A cell's pinned images. Raise an entry of `versions` for an import. An upload takes `upload_s`."""

    versions: Counter[str] = field(default_factory=Counter)
    pieces: Counter[str] = field(default_factory=Counter)
    sent_pieces: Counter[str] = field(default_factory=Counter)
    upload_s: float = 0.0


class SimulatedCell:
    """The cell of `hosts`, which `fleet` has already. `oracle` is None with the full overlay."""

    def __init__(
        self, name: str, hosts: Sequence[HostPlan], platform: Platform, fleet: SimulatedFleet
    ) -> None:
        self.name, self.hosts = name, hosts
        self.names = [host.name for host in hosts]
        self.storage = fleet.storage_of(self.names[0])
        self.registry = self.storage.store.registry
        self.pins = Pins()
        self.oracle: OraclePlatform | None = None
        self.seeds = tuple(f"{host}:{MEMBERSHIP_PORT}" for host in self.names[:2])
        self._simulation = fleet.simulation
        if platform.registry == "voters":
            self.registry.quorum = quorum_of(hosts, fleet)
        if platform.rules and platform.rules.revision:
            key = CLUSTER_RULES.prefix
            self.registry.records[key] = Record(key, msgspec.json.encode(platform.rules), 1)

    def use_oracle(self, places: dict[str, Coordinate], whole_max: int) -> None:
        simulation = self._simulation

        def tell(node: str, delay_s: float, message: Message) -> None:
            there = simulation.nodes[node]
            simulation.schedule(
                delay_s, there.deliver, there, (MEMBERSHIP, address(node, MEMBERSHIP), message)
            )

        members = {
            host.name: Member(
                host.name, host.name, 7410, MEMBERSHIP_PORT, host.site, coordinate=places[host.name]
            )
            for host in self.hosts
        }
        self.oracle = OraclePlatform(
            members,
            draw_detection_s,
            tell,
            simulation.seed,
            simulation.network,
            whole=len(members) <= whole_max,
        )


def quorum_of(hosts: Sequence[HostPlan], fleet: SimulatedFleet) -> Quorum:
    """The voters that a real cluster of `hosts` chooses after its first host has created it."""
    sites = {host.name: host.site for host in hosts}
    seats = [Seat(hosts[0].name, leads=True)]
    while step := next_step(sites, seats, sites=sites):
        seats = [seat for seat in seats if seat.host != step.host]
        if step.do is not Do.REMOVE:
            seats.append(Seat(step.host, learns=step.do is Do.ADD))
    voters = [seat.host for seat in seats if not seat.learns]
    quorum = Quorum(fleet.simulation, voters, lambda name: fleet.host(name).up)
    fleet.on_power.append(quorum.poll)
    return quorum

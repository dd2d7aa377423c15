"""Which hosts an etcd cluster can answer, and how fast. A model of Raft's outcome, without its messages."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from lucos.actors.simulated.runtime import Simulation

ELECTION_S = 1.5
"""etcd's followers wait between one and two election timeouts of 1 s. A single voter does not wait."""


class Quorum:
    """The `voters` of one registry. Call `poll` whenever the answer of `is_up` changes for a host.

    The `leader` stays while it reaches a majority, and is "" if no voter does. A new leader answers from
    `elected_s` on.
    """

    def __init__(self, simulation: Simulation, voters: Sequence[str], is_up: Callable[[str], bool]) -> None:
        self.voters = tuple(voters)
        self.leader = self.voters[0]
        self.elected_s = 0.0
        self._simulation = simulation
        self._network = simulation.network
        self._is_up = is_up
        self._round_trips_s: dict[str, float | None] = {}
        # First, because other listeners use the registry.
        self._network.listeners.insert(0, self.poll)

    def poll(self) -> None:
        self._round_trips_s.clear()
        if not (self.leader and self._can_lead(self.leader)):
            self.leader = next(filter(self._can_lead, self.voters), "")
            self.elected_s = self._simulation.now_s + (ELECTION_S if len(self.voters) > 1 else 0.0)

    def round_trip_s(self, host: str) -> float | None:
        """The network time of one request, or None without a quorum.

        The request goes to the nearest voter, then to the leader, which waits for a majority. Linearizable
        reads take the same path as writes.
        """
        if host not in self._round_trips_s:
            self._round_trips_s[host] = self._route_s(host) if self.leader else None
        return self._round_trips_s[host]

    def _route_s(self, host: str) -> float | None:
        following, reached = self._reached_s(self.leader), self._reached_s(host)
        routes = [(reached[voter], following[voter]) for voter in reached if voter in following]
        return sum(min(routes)) + sorted(following.values())[len(self.voters) // 2] if routes else None

    def _can_lead(self, voter: str) -> bool:
        return self._is_up(voter) and len(self._reached_s(voter)) > len(self.voters) // 2

    def _reached_s(self, host: str) -> dict[str, float]:
        """The round trip to each voter that answers `host`."""
        network = self._network
        return {
            voter: network.rtt_s(host, voter)
            for voter in self.voters
            if self._is_up(voter) and network.connects(host, voter)
        }

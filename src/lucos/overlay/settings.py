"""Settings of the membership protocol, and why their defaults are what they are."""

from __future__ import annotations

import msgspec

from lucos.common.errors import InputError


class MembershipSettings(msgspec.Struct, frozen=True):
    """The same on all hosts.

    Two promises set the defaults. A host is declared dead only after 2.35 s without an answer (`direct_s` +
    `indirect_s` + `suspicion_s`), so it survives a stall of 2 s. And all others know of a crash within 3 s.

    `period_s`: pause between two rounds of probes.
    `direct_s`: wait for the answer to a probe.
    `indirect_s`: wait for an answer through helpers. With `direct_s` it must be shorter than `period_s`.
    `suspicion_s`: time for a suspected host to answer before it is declared dead.
    `ring_successors`: neighbours on the ring that are probed in each round, beside one more host.
    `helpers`: hosts that probe one that did not answer.
    `late_s`: a host whose timers are later than this counts as stalled, and suspects no other host.
    `retransmit_factor`: times log2(hosts + 1): how often a host gossips one update.
    `fanout`: how many hosts get an urgent update at once; also how many suspects are probed twice a round.
    `datagram_bytes`: the largest datagram before encryption.
    `reconnect_s`: pause between two attempts to reach a dead host.
    `seed_s`: pause between two attempts to reach a seed.
    `exchange_s`: pause between two exchanges of views.
    `forget_s`: how long dead hosts and those that left are remembered.
    `departed_max`: how many dead or departed hosts are remembered at most.
    `view_max`: how many present hosts one host knows at most.
    `attended_max`: how many more hosts a host watches because its schedulers need them.
    `successors`: neighbours on the ring, each way, that are always part of a view.
    `upkeep_s`: pause between two queries to ring neighbours while the ring changes.
    `upkeep_max_s`: the longest pause between two queries to ring neighbours.
    `hop_s`: timeout of one step of a lookup, which is tried twice.
    `hops_max`: maximum number of steps of a lookup.
    `refresh_s`: the shortest pause between two reports that coordinates moved.
    """

    period_s: float = 0.5
    direct_s: float = 0.2
    indirect_s: float = 0.25
    suspicion_s: float = 1.9
    ring_successors: int = 2
    helpers: int = 3
    late_s: float = 0.1
    retransmit_factor: int = 3
    fanout: int = 32
    datagram_bytes: int = 1200
    reconnect_s: float = 2.0
    seed_s: float = 5.0
    exchange_s: float = 30.0
    forget_s: float = 3600.0
    departed_max: int = 256
    view_max: int = 128
    attended_max: int = 64
    successors: int = 8
    upkeep_s: float = 1.0
    upkeep_max_s: float = 16.0
    hop_s: float = 0.3
    hops_max: int = 48
    refresh_s: float = 10.0

    def __post_init__(self) -> None:
        if self.direct_s + self.indirect_s >= self.period_s:
            raise InputError(
                f"membership: direct_s {self.direct_s} + indirect_s {self.indirect_s} must be less than "
                f"period_s {self.period_s}",
                hint="a probe must end before the next begins",
            )
        if self.view_max < 4 * self.successors:
            raise InputError(
                f"membership: view_max {self.view_max} leaves too few entries beside {self.successors} "
                "successors and as many predecessors",
                hint=f"at least {4 * self.successors}",
            )

    @property
    def whole_max(self) -> int:
        """The size of the largest cluster whose views hold all hosts."""
        return self.view_max - self.view_max // 8

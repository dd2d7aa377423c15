"""The control loop of one controller that decides for all hosts, and the followers' side of it.

Every `period_s` the controller takes a snapshot of all hosts registered with it, decides whether anything is
wrong, plans, and carries the plan out; no loop begins before the one before it has ended. Hosts take orders
of the highest epoch they know only, so of two controllers at most one can act on a host.
A proposal's migrations may take hours, so loops continue beside them. Those loops only repair.
Source: Hermenier, Lorca, Menaud, Muller, Lawall, VEE 2009; period and time limits as in VMPlaceS.
"""

from __future__ import annotations

from collections.abc import Iterable

from lucos.actors import Actor, Calls, Message, Reminder, World
from lucos.model import Plan
from lucos.model.events import EventKind
from lucos.overlay import MembersChanged
from lucos.placement.problem import Problem
from lucos.resources.messages import InFlight, Snapshot, Violation
from lucos.resources.schedulers.election import Claim, Election
from lucos.resources.schedulers.rounds import Allegiance, Propose, Result, Round, RoundSettings

# A new controller gives hosts this long to register before its first loop.
GATHER_S = 3.0
# After SILENT_MAX missed answers in a row, a host is asked only once in RARELY loops.
SILENT_MAX = 3
RARELY = 8
# Number of periods in violation after which a host checks that the controller is alive.
PATIENCE_PERIODS = 3.0


class LoopSettings(RoundSettings, frozen=True, forbid_unknown_fields=True):
    """What schedulers with one controller have in common.

    `period_s`: pause between two plans.
    `controller`: the host that is asked first to be the controller; empty: any.
    """

    period_s: float = 30.0
    controller: str = ""


class _Loop(Reminder, frozen=True):
    """Timer: begin the next loop, if `claim` still holds."""

    claim: Claim


class _Lasts(Reminder, frozen=True):
    """Timer: the loop of this `number` has lasted another period, unless it is over."""

    number: int


class Controlled(Actor):
    """A scheduler with one controller. Subclasses implement `decide`."""

    def __init__(self, world: World, settings: LoopSettings, propose: Propose | None = None) -> None:
        super().__init__(world)
        self._settings = settings
        self._calls = Calls(world)
        self._allegiance = Allegiance(world)
        self._round: Round | None = None
        self._previous: Round | None = None  # an earlier one, which still carries out a proposal
        self._began_s = 0.0
        self._loops = 0
        self._missed: dict[str, int] = {}
        self._verified_s = 0.0
        self._propose = propose
        self.election = Election(world, EventKind.CONTROLLER_ELECTED, self._preferred, self._changed)

    def receive(self, message: Message, sender: str) -> None:
        if self._calls.settle(message) or self.election.receive(message, sender):
            return
        if self._round is not None and self._round.receive(message):
            return
        match message:
            case InFlight(counts=counts):
                self._allegiance.in_flight(counts)
            case Violation(since_s=since_s):
                self._still_there(since_s)
            case MembersChanged():
                for each in filter(None, (self._previous, self._round)):
                    each.nodes_died({c.node for c in message.changed if c.after in ("dead", "left")})
            case _Loop(claim=claim) if claim == self.election.claim and self._round is None:
                self._begin()
            case _Lasts(number=number) if number == self._loops and self._round is not None:
                if self._round.follows_proposal:
                    self._previous, self._round = self._round, None
                    self._begin()
                else:
                    self.world.after(max(self._settings.period_s, 1.0), message)

    @property
    def partition(self) -> str:
        """The name and epoch of the controller whose orders this host accepts."""
        return self._allegiance.partition

    def _preferred(self) -> Iterable[str]:
        return filter(None, (self._settings.controller,))

    def _changed(self) -> None:
        for each in filter(None, (self._previous, self._round)):
            each.stop()
        self._previous = self._round = None
        claim = self.election.claim
        if claim is None:
            return
        self._allegiance.pledge(str(claim))
        if self.election.leading:
            self._missed = {}
            self.world.after(min(GATHER_S, self._settings.period_s), _Loop(claim))

    def _still_there(self, since_s: float) -> None:
        """Check that the controller is alive, if this host's violation has lasted long."""
        now_s, patience_s = self.world.now_s(), PATIENCE_PERIODS * self._settings.period_s
        if now_s - max(since_s, self._verified_s) > patience_s:
            self._verified_s = now_s
            self.election.verify()

    # --- the loop ---------------------------------------------------------------------------------------

    def _begin(self) -> None:
        self._loops += 1
        self._began_s = self.world.now_s()
        rarely = self._loops % RARELY == 0
        nodes = [n for n in self.election.registered if rarely or self._missed.get(n, 0) < SILENT_MAX]
        # A proposal for some of the hosts would contradict the one that is under way.
        number, propose = self._loops, None if self._previous else self._propose
        if propose:
            self.world.after(self._settings.period_s, _Lasts(number))
        self._round = Round(
            self.world,
            self._calls,
            self._settings,
            str(self.election.claim),
            nodes,
            self.decide,
            lambda result: self._ended(number, nodes, result),
            propose,
            self._previous,
        )

    def decide(self, snapshots: dict[str, Snapshot]) -> Problem | Plan | None:
        """See `rounds.Decide`."""
        raise NotImplementedError

    def _ended(self, number: int, asked: list[str], result: Result) -> None:
        if number != self._loops:
            self._previous = None
            return
        self._round = None
        for node in asked:
            self._missed[node] = self._missed.get(node, 0) + 1 if node in result.silent else 0
        claim = self.election.claim
        assert claim is not None  # a round is stopped when the claim changes
        spent_s = self.world.now_s() - self._began_s
        self.world.after(max(self._settings.period_s - spent_s, 0.0), _Loop(claim))

"""The queue of vjobs: any host takes submissions; one of them decides who runs, and carries out the switch.

The queue is in the registry, so it survives its leader. The leader is the lowest name that is present, and
only while it holds the lease of the queue's head: two never lead at once. Each period it
reads the queue and asks all hosts what runs -> settles what has ended, crashed or was cancelled -> decides
which vjobs run -> has the solver plan the switch -> records what it is about to do -> does it -> records that
it is done. A leader that takes over finds on record what its predecessor was doing, waits until hosts have
finished their orders, and continues from the state that they report.
Source: Hermenier, Lebre, Menaud, Cluster-Wide Context Switch of Virtualized Jobs, VTDC 2010.
"""

from __future__ import annotations

from lucos.actors import Actor, Calls, Message, Reminder, World, perform
from lucos.actors.jobs import TaskChanged
from lucos.actors.ports import HYPERVISOR, DomainChanged, RegistryReply, Subscribe
from lucos.actors.world import Timer
from lucos.model.events import EventKind
from lucos.overlay.messages import MEMBERSHIP, MembersChanged, Watch
from lucos.policies.settings import OwnPolicySettings
from lucos.resources.schedulers.own_policy import Adviser
from lucos.resources.schedulers.queue.records import HEAD
from lucos.resources.schedulers.queue.round import Round
from lucos.resources.schedulers.queue.settings import QueueSettings
from lucos.resources.schedulers.queue.settlement import LeaderMemory
from lucos.resources.schedulers.queue.submissions import Desk, Request
from lucos.resources.schedulers.queue.vjob import AskQueueClock, Head, QueueChanged, QueueClock

# This many of the lowest names in the view try to lead, as the first may not reach the registry.
CANDIDATES = 3
# One round handles all changes that arrive within this time.
GATHER_S = 1.0


class _Beat(Reminder, frozen=True):
    """Timer: take or renew the lease."""


class _Poll(Reminder, frozen=True):
    """Timer: start a round."""


class Queue(Actor):
    def __init__(
        self, world: World, settings: QueueSettings | None = None, own: OwnPolicySettings | None = None
    ) -> None:
        super().__init__(world)
        self.settings = settings or QueueSettings()
        self.calls = Calls(world)
        name = self.settings.policy.policy
        self._adviser = Adviser(world, self.calls, name, own, "consolidation") if own else None
        self._desk = Desk(world, self.calls)
        self.alive: list[str] = [world.node]
        self._beating = False
        self._led_until_s = -1.0
        self._timer: Timer | None = None
        self._hurried = False
        self._round: Round | None = None
        self._kept = LeaderMemory()
        world.send(MEMBERSHIP, Watch())
        world.send(HYPERVISOR, Subscribe())

    def receive(self, message: Message, sender: str) -> None:
        # The leader also sends this question to itself, and must not mistake it for the answer.
        if not isinstance(message, AskQueueClock) and self.calls.settle(message):
            return
        match message:
            case MembersChanged(members=members):
                self.alive = sorted({self.world.node} | {m.node for m in members if m.present})
                if self._round is not None:
                    self._round.members_changed(set(self.alive))
                self._beat()
            case _Beat():
                self._beating = False
                self._beat()
            case _Poll():
                self._poll()
            case QueueChanged() | TaskChanged() if self.leads and not self._hurried:
                self._hurried = True
                self._poll_in(GATHER_S)
            case AskQueueClock(call_id=call_id):
                now_s = self._kept.clock_s(self.world.now_s()) if self.leads else 0.0
                self.world.send(sender, QueueClock(call_id, now_s))
            case DomainChanged():
                perform(self._desk.report(message))
            case _ if isinstance(message, Request):
                perform(self._desk.answer(message, sender))
            case _:
                pass

    # --- who leads -------------------------------------------------------------------------------------

    @property
    def leads(self) -> bool:
        """Whether this host is the queue's leader."""
        return self.world.now_s() < self._led_until_s

    def _beat(self) -> None:
        """Take or renew the lease, if this host leads or is a candidate."""
        if not self.leads and self._round is not None:
            self._round.abandon()
            self._round = None
        if self._beating or not (self.leads or self.world.node in self.alive[:CANDIDATES]):
            return
        self._beating = True
        lease, asked_s = HEAD.lease(self.world.node, self.settings.lease_s), self.world.now_s()
        lease.renew(self.world, self.calls, _Beat(), lambda reply: self._leased(asked_s, reply))

    def _leased(self, asked_s: float, reply: RegistryReply | None) -> None:
        if reply is None or reply.error:
            return
        if reply.ok:
            led = self.leads
            # A leader that cannot renew the lease stops at the next beat, before another can get it.
            self._led_until_s = asked_s + 0.6 * self.settings.lease_s
            if not led:
                self._kept = LeaderMemory()
                self.world.emit(EventKind.QUEUE_LEADER, self.world.node, "leads the queue")
                self._poll_in(0.0)
        elif reply.records:
            self._led_until_s = -1.0
        else:
            HEAD.update_then(self.calls, "", lambda head: head or Head(), lambda _error, _head: None)

    # --- the loop --------------------------------------------------------------------------------------

    def _poll_in(self, delay_s: float) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer = self.world.after(delay_s, _Poll())

    def _poll(self) -> None:
        if not self.leads or (self._round is not None and not self._round.over):
            return
        self._hurried = False
        here = (self.world, self.calls, self.settings)
        self._round = Round(*here, self.alive, self._kept, self._ended, self._adviser)

    def _ended(self, again_s: float) -> None:
        """A round is over; the next one comes `again_s` later."""
        if self.leads:
            self._poll_in(min(again_s, GATHER_S) if self._hurried else again_s)

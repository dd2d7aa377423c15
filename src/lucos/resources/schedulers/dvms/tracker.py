"""DVMS: hypervisors that schedule among themselves. Here is one host's part: its grant, and who holds it.

A host in violation starts an ISP that visits hosts outwards until the partition it gathers can resolve the
violation. Invariants (checked by the simulator after each event):
 1. a host grants itself to one partition at a time; the grant is a lease the leader renews, and does not end
    while a migration it covers is in flight;
 2. a VM is moved by one leader at a time;
 3. every partition ends;
 4. no VM is lost or runs twice;
 5. once faults stop and a solution exists, violations end.
Source: Quesnel, Lebre, Südholt, CCPE 2012; leases, versions and merging by
order are ours.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from lucos.actors import Actor, Calls, Message, World, address, node_of
from lucos.actors.ports import SOLVER, Warm
from lucos.actors.world import Timer
from lucos.model import Detail, ShutdownNode
from lucos.model.events import EventKind
from lucos.overlay.messages import MEMBERSHIP, Attend, MembersChanged, Watch
from lucos.resources.host.snapshots import AskRoom, Room
from lucos.resources.messages import (
    HOST,
    SCHEDULER,
    Execute,
    Granted,
    InFlight,
    Relief,
    RemindMe,
    Rising,
    Snapshot,
    TakeSnapshot,
    Underload,
    Violation,
)
from lucos.resources.schedulers.dvms.attempts import FEW
from lucos.resources.schedulers.dvms.backoff import Backoff
from lucos.resources.schedulers.dvms.direct import free_pct
from lucos.resources.schedulers.dvms.grant import ENDED, Grant, Phase, Versions
from lucos.resources.schedulers.dvms.leader import Deadline, Leader, refuse
from lucos.resources.schedulers.dvms.messages import (
    Apply,
    Applying,
    Blocked,
    Busy,
    Dissolve,
    Freed,
    HandOver,
    Holder,
    Isp,
    Joined,
    NotMember,
    Purpose,
    Renew,
    Renewal,
    StandBy,
    State,
    Visit,
)
from lucos.resources.schedulers.dvms.neighbours import Neighbours
from lucos.resources.schedulers.dvms.settings import DvmsSettings

WAITERS_MAX = 64
_FOR_LEADER = {Busy, State, Applying}


class Dvms(Actor):
    def __init__(self, world: World, settings: DvmsSettings | None = None) -> None:
        super().__init__(world)
        self.settings = settings or DvmsSettings()
        self.calls = Calls(world)
        self.grant: Grant | None = None
        self.leading: Leader | None = None
        self._sequence = int(world.load() or 0)
        self.neighbours = Neighbours(world.node, self.settings.variant)
        self._renewal: Timer | None = None
        self._violated = False
        self._attended: tuple[str, ...] = ()
        self._in_flight: dict[str, int] | None = None
        self._backoff = Backoff(world, self.settings)
        self._seen = Versions()
        self._waiters: dict[str, None] = {}
        world.send(MEMBERSHIP, Watch())

    def receive(self, message: Message, sender: str) -> None:
        if type(message) in _FOR_LEADER:
            self._to_leader(message, node_of(sender))
            return
        if self.calls.settle(message):
            return
        match message:
            case Renew():
                self._renewed(message, sender)
            case Renewal():
                self._expire()
                if self.leading is not None:
                    self.leading.renew()
                self._renew_later()
            case Violation():
                self._violated = True
                self._violation(message)
            case Relief():
                self._violated = False
                self._backoff.relieved()
            case Underload() if self.settings.consolidate:
                self._underload(message)
            case Rising():
                self.warm_ahead(2)
            case InFlight(counts=counts):
                self._in_flight = counts
                self._expire()
                self._notify_waiters()
            case MembersChanged():
                self._members_changed(message)
            case StandBy():
                self._stand_by()
            case Visit():
                self._visit(message, node_of(sender))
            case Joined():
                self._joined(message)
            case Apply():
                self._apply(message, node_of(sender))
            case Dissolve():
                self._dissolved(message)
            case Blocked():
                self._blocked(message)
            case Freed() if self.leading is None and self.grant is not None and self.grant.leader:
                self.world.send(address(self.grant.leader, SCHEDULER), message)
            case _:
                self._to_leader(message, node_of(sender))

    def _to_leader(self, message: Message, sender: str) -> None:
        leading = self.leading
        if isinstance(message, HandOver) and (leading is None or leading.isp != message.to):
            refuse(self.world, message, "the merge came too late")
        if leading is None:
            return
        match message:
            case Deadline(isp=isp) if isp == leading.isp:
                leading.on_deadline(message)
            case Busy(isp=isp) if isp == leading.isp:
                leading.on_busy(message)
            case Freed():
                leading.on_freed(message)
            case State(isp=isp) if isp == leading.isp:
                leading.on_state(sender, message)
            case Applying(isp=isp) if isp == leading.isp:
                leading.on_applying(sender, message)
            case NotMember(isp=isp) if isp == leading.isp:
                leading.on_members_gone({sender})
            case HandOver(to=to) if to == leading.isp:
                leading.on_handover(message)

    # --- for the leader's part --------------------------------------------------------------------------

    def attend(self, members: tuple[str, ...]) -> None:
        """Ask membership to watch those members of the partition that are outside the view."""
        unseen = self.neighbours.unseen(members)
        if unseen != self._attended:
            self._attended = unseen
            self.world.send(MEMBERSHIP, Attend(unseen))

    def report(self, kind: EventKind, isp: Isp, text: str, **data: Detail) -> None:
        self.world.emit(kind, str(isp), text, **data)

    def ask_snapshot(self, then: Callable[[Snapshot], None]) -> None:
        timeout_s = self.settings.state_timeout_s
        self.calls.ask(HOST, TakeSnapshot, timeout_s, lambda answer: then(answer) if answer else None)

    def regrant(self, leading: Leader) -> None:
        """Update the leader's own grant to its current version and members."""
        now_s = self.world.now_s()
        since_s = self.grant.since_s if self.grant and self.grant.isp == leading.isp else now_s
        until_s, me, members = now_s + self.settings.lease_s, self.world.node, leading.members
        self._set_grant(Grant(leading.isp, leading.version, me, members, Phase.GROWING, until_s, since_s))

    def enter_applying(self) -> None:
        assert self.grant is not None
        self.grant.phase = Phase.APPLYING
        self.world.send(HOST, Granted(str(self.grant.isp)))

    def ended(self, leading: Leader, how: Dissolve) -> None:
        """The partition this host led is over."""
        kind = EventKind.PARTITION_DISSOLVED if how.solved else EventKind.PARTITION_FAILED
        members = list(dict.fromkeys((*leading.gathered, *leading.members)))
        self.report(kind, leading.isp, how.outcome, members=members, reason=leading.reason)
        # The leader must process its own `Dissolve`, even if the ISP is already marked as ended.
        self._seen.pop(leading.isp, None)
        self._dissolved(how)

    # --- this host's own violation ------------------------------------------------------------------------

    def _free(self) -> bool:
        return self.grant is None and self._in_flight is not None and not self._in_flight

    def warm_ahead(self, count: int) -> None:
        """Start the solvers of the next `count` hosts: they will lead, and a solver starts slowly."""
        neighbours = self.neighbours
        for node in neighbours.outwards(neighbours.widened(neighbours.spiral()))[:count]:
            self.world.send(address(node, SOLVER), Warm())

    def _violation(self, message: Violation) -> None:
        if not self._free():
            self.world.send(HOST, RemindMe(self.settings.backoff_max_s))
        elif left_s := self._backoff.left_s(measured=message.measured):
            self.world.send(HOST, RemindMe(left_s))
        else:
            self.world.send(HOST, RemindMe(self.settings.backoff_max_s))
            self._begin(message.reason, Purpose.RELIEVE)

    def _underload(self, message: Underload) -> None:
        if self._free() and not self._violated and not self._backoff.left_s():
            self._begin(message.reason, Purpose.EMPTY)

    def _begin(self, reason: str, purpose: Purpose) -> None:
        self._sequence += 1
        self.world.save(str(self._sequence).encode())
        isp = Isp(self.world.node, self._sequence)
        visit = Visit(isp, 0, (), (), (), reason, 0, purpose, self.neighbours.spiral())
        self.leading = leading = Leader(self, visit)
        self.regrant(leading)
        self.report(
            EventKind.PARTITION_STARTED, isp, reason, members=[self.world.node], purpose=purpose.value
        )
        leading.advance()

    # --- standby ------------------------------------------------------------------------------------------

    def _stand_by(self) -> None:
        """Put this host, which was emptied a while ago, into standby if it still is empty and free."""
        here = self.world.node

        def look(snapshot: Snapshot) -> None:
            if self._free() and not snapshot.vms and not snapshot.busy and snapshot.node.online:
                order = partial(Execute, action=ShutdownNode(node=here), cause="empty: nobody needs it")
                self.calls.ask(HOST, order, self.settings.action_timeout_s, lambda _answer: None)

        if self._free():
            self.ask_snapshot(look)

    # --- this host as a member ------------------------------------------------------------------------------

    def _set_grant(self, grant: Grant) -> None:
        if self.grant is not None and self.grant.phase is Phase.APPLYING:
            self.world.send(HOST, Granted(""))
        renews = self.grant is not None and self.grant.leader == grant.leader
        self.grant = grant
        self._seen.remember(grant.isp, grant.version)
        if not renews:
            self._renew_later()

    def _renew_later(self) -> None:
        """Set the timer: a leader's next renewal, a member's lease expiry, none for a free host."""
        if self._renewal is not None:
            self._renewal.cancel()
            self._renewal = None
        if self.grant is not None:
            left_s = self.leading.renew_s if self.leading else self.grant.expires_s - self.world.now_s()
            self._renewal = self.world.after(max(left_s, self.settings.renew_s), Renewal())

    def _stale(self, isp: Isp, version: int) -> bool:
        return version < self._seen.get(isp, 0)

    def _follows(self, isp: Isp, version: int, leader: str) -> bool:
        grant = self.grant
        return grant is not None and grant.isp == isp and grant.leader == leader and version >= grant.version

    def _visit(self, message: Visit, leader: str, available: Room | None = None) -> None:
        if self._stale(message.isp, message.version + 1):
            return
        # A host in violation does not help to empty another.
        if not self._free() or (message.purpose is Purpose.EMPTY and self._violated):
            holder = Holder(self.world.node, None, "", ())
            if grant := self.grant:
                holder = Holder(self.world.node, grant.isp, grant.leader, grant.members)
            if len(self._waiters) < WAITERS_MAX:
                self._waiters[leader] = None
            self.world.send(address(leader, SCHEDULER), Busy(message.isp, message.version, holder))
            return
        if message.needed_pct and available is None:
            timeout_s = self.settings.state_timeout_s
            self.calls.ask(HOST, AskRoom, timeout_s, lambda r: self._visit(message, leader, r) if r else None)
            return
        here, spare_pct = self.world.node, free_pct(available, self.settings.repair) if available else 0.0
        full, crowded = spare_pct < message.needed_pct, len(message.members) >= FEW
        if full and not message.everyone and (crowded or not self._violated):
            if crowded:
                self._backoff.after_crowd(violated=self._violated)
            answer = Busy(message.isp, message.version, Holder(here, None, "", ()), True, spare_pct)
            self.world.send(address(leader, SCHEDULER), answer)
            return
        self.leading = leading = Leader(self, message)
        self.report(
            EventKind.PARTITION_GROWN, message.isp, f"{here} joins and leads", members=list(leading.members)
        )
        leading.take_over(leader, full=full)

    def _joined(self, message: Joined) -> None:
        grant = self.grant
        if grant is None or self._stale(message.isp, message.version):
            return
        ours = grant.isp == message.isp and message.version > grant.version
        absorbed = grant.isp == message.absorbed
        busy_here = grant.phase is Phase.APPLYING and self._moving(grant.isp)
        if not (ours or absorbed) or busy_here or (self.leading and self.leading.committed):
            return
        if absorbed:
            self._seen.remember(grant.isp, ENDED)
        if self.leading is not None:
            self.leading.disarm()
        self.leading = None
        now_s = self.world.now_s()
        until_s, since_s = now_s + self.settings.lease_s, grant.since_s if ours else now_s
        leader, members = message.leader, message.members
        self._set_grant(Grant(message.isp, message.version, leader, members, Phase.GROWING, until_s, since_s))

        def answer(snapshot: Snapshot) -> None:
            if self._follows(message.isp, message.version, message.leader):
                state = State(message.isp, message.version, snapshot)
                self.world.send(address(message.leader, SCHEDULER), state)

        if not message.passing:
            self.ask_snapshot(answer)

    def _renewed(self, message: Renew, sender: str) -> None:
        grant = self.grant
        if grant is None or grant.isp != message.isp:
            self.world.send(sender, NotMember(message.isp))
        elif self._follows(message.isp, message.version, node_of(sender)):
            grant.version = message.version
            grant.expires_s = self.world.now_s() + self.settings.lease_s

    def _apply(self, message: Apply, leader: str) -> None:
        grant = self.grant
        asked = message.isp, message.version, leader
        ok = grant is not None and (grant.isp, grant.version, grant.leader) == asked
        if ok:
            assert grant is not None
            grant.expires_s = self.world.now_s() + self.settings.lease_s
            grant.members = message.members or grant.members
            self.enter_applying()
        self.world.send(address(leader, SCHEDULER), Applying(message.isp, message.version, ok))

    def _blocked(self, message: Blocked) -> None:
        if self.grant is None or self.grant.isp != message.holder:
            return
        if self.leading is None:
            if self.grant.leader != self.world.node:
                self.world.send(address(self.grant.leader, SCHEDULER), message)
        elif self.leading.on_blocked(message):
            self.report(EventKind.PARTITION_HANDED_OVER, self.grant.isp, f"to {message.isp}")
            # A member from now on: the lease bounds the wait for the absorbing leader.
            self.leading = None
            self.grant.leader = message.leader
            self.grant.expires_s = self.world.now_s() + self.settings.lease_s

    def _dissolved(self, message: Dissolve) -> None:
        if self._stale(message.isp, message.version):
            return
        self._seen.remember(message.isp, message.version + 1 if message.spared else ENDED)
        if message.isp.initiator == self.world.node and message.isp.sequence == self._sequence:
            self._pause_before_next(message)
        grant = self.grant
        if grant is None or grant.isp != message.isp:
            if message.full:
                self._backoff.after_search(message.asked)
            return
        if message.full and message.isp.initiator != self.world.node:
            self._backoff.after_full(message, message.asked or len(grant.members), violated=self._violated)
        if message.spared:
            self._backoff.after_search(message.asked or len(grant.members))
        if message.solved:
            self._backoff.settle()
        if self._moving(grant.isp):
            # A migration is still in flight, so this host stays bound until it has ended.
            self.leading = None
            grant.leader = ""
            grant.expires_s = self.world.now_s()
        else:
            self._release()

    def _moving(self, isp: Isp) -> bool:
        """Whether a migration of `isp` is in flight from or to this host."""
        return bool((self._in_flight or {}).get(str(isp)))

    def _pause_before_next(self, how: Dissolve) -> None:
        self._backoff.after_own(how, how.asked or (len(self.grant.members) if self.grant else 1))
        if how.purpose is Purpose.EMPTY and how.solved and self.settings.power_save:
            self.world.after(self.settings.standby_after_s, StandBy())

    def _release(self) -> None:
        assert self.grant is not None
        if self.grant.phase is Phase.APPLYING:
            self.world.send(HOST, Granted(""))
        self.grant = None
        self.leading = None
        self._renew_later()
        self.attend(())
        self._notify_waiters()

    def _notify_waiters(self) -> None:
        if self._free():
            if self._violated:
                self.world.send(HOST, RemindMe(0.0))
            for leader in self._waiters:
                self.world.send(address(leader, SCHEDULER), Freed(self.world.node))
            self._waiters.clear()

    def _expire(self) -> None:
        """Leave the partition of a silent leader, but never while its migrations are in flight here."""
        grant = self.grant
        if grant is None or self.leading is not None or self.world.now_s() < grant.expires_s:
            return
        if self._moving(grant.isp):
            return
        if grant.leader:
            self.report(
                EventKind.PARTITION_EXPIRED, grant.isp, f"{grant.leader} is silent; {self.world.node} leaves"
            )
            if grant.isp.initiator == self.world.node:
                self._pause_before_next(
                    Dissolve(grant.isp, grant.version, False, f"{grant.leader} is silent")
                )
        # The leader may still be alive, so ignore its later messages.
        self._seen.remember(grant.isp, ENDED)
        self._release()

    def _members_changed(self, message: MembersChanged) -> None:
        gone = self.neighbours.learn(message.members)
        if self.leading is not None and gone:
            self.leading.on_members_gone(gone)
        elif self.grant is not None and self.grant.leader in gone:
            self.grant.expires_s = min(self.grant.expires_s, self.world.now_s())
            self._expire()

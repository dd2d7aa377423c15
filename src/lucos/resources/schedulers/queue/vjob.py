"""The queue's records and messages."""

from __future__ import annotations

import msgspec
from msgspec.structs import replace

from lucos.actors import Answer, Ask, Fallible, Message
from lucos.actors.attribution import By
from lucos.model import VeState, Vjob, VjobRow
from lucos.model.ve.vjob import Exit

TURNS_MAX = 40


class VjobRecord(msgspec.Struct, frozen=True):
    """The registry's record of a vjob. Times are in seconds of the queue's clock (`Head`).

    `state` is the goal of the last switch, set at `changed_s`. Before that, the vjob ran for `ran_s` and
    waited for `waited_s`. `places` has each VM's host. VMs in `begun` have booted, so a missing one has
    ended. The hosts of VMs `in_doubt` disappeared at `doubt_s`.

    A `crashed` vjob restarts and a `failed` one ends; `cause` says why. `lost_s` is its run time before the
    last restart. It is `released` once all the vjobs in its `after` have finished. `started` and `exits`
    track its command by VM; `started_s` is the command's latest start.

    A `limited` vjob starts only once its devices are `granted` from the quota of its owner.
    """

    vjob: Vjob
    rank: int
    submitted_s: float
    state: VeState = VeState.WAITING
    changed_s: float = 0.0
    ran_s: float = 0.0
    waited_s: float = 0.0
    places: dict[str, str] = {}
    begun: tuple[str, ...] = ()
    in_doubt: tuple[str, ...] = ()
    wanted_pct: dict[str, float] = {}
    switching: bool = False
    crashed: bool = False
    cancelled: bool = False
    restarts: int = 0
    failed: bool = False
    cause: str = ""
    released: bool = False
    doubt_s: float = 0.0
    slept_s: float = 0.0
    lost_s: float = 0.0
    turns: tuple[tuple[str, float], ...] = ()
    started: tuple[str, ...] = ()
    started_s: float = 0.0
    exits: dict[str, Exit] = {}
    limited: bool = False
    granted: bool = False

    @property
    def is_ready(self) -> bool:
        """Whether it waits, and no other vjob must finish first."""
        return self.state is VeState.WAITING and not self.ending and (self.released or not self.vjob.after)

    @property
    def awaits_quota(self) -> bool:
        return self.limited and not self.granted

    @property
    def complete(self) -> bool:
        """Whether its command has ended in all VMs."""
        return len(self.exits) == len(self.vjob.vms)

    @property
    def ending(self) -> bool:
        """Whether the queue ends its VMs."""
        return self.cancelled or self.crashed or self.failed or self.complete

    def running_s(self, now_s: float) -> float:
        """How long it has run since its last restart."""
        return self.ran_s + (now_s - self.changed_s if self.state is VeState.RUNNING else 0.0)

    def turned(self, state: VeState, now_s: float) -> VjobRecord:
        """The record after a change to `state` at `now_s`."""
        if self.state is state:
            return self
        spent_s = now_s - self.changed_s
        return replace(
            self,
            state=state,
            changed_s=now_s,
            ran_s=self.running_s(now_s),
            waited_s=self.waited_s + (0.0 if self.state is VeState.RUNNING else spent_s),
            slept_s=self.slept_s + (spent_s if self.state is VeState.SLEEPING else 0.0),
            turns=(*self.turns, (str(state), round(now_s - self.submitted_s, 1)))[-TURNS_MAX:],
        )

    def row(self, head: Head, now_s: float) -> VjobRow:
        vjob, until_now = self.vjob, self.turned(VeState.TERMINATED, now_s)
        age_s, ran_s = now_s - self.submitted_s, self.lost_s + until_now.ran_s
        return VjobRow(
            vjob.name,
            "cancelled" if self.cancelled else str(self.state),
            len(vjob.vms),
            vjob.priority,
            age_s,
            ran_s,
            vjob.deadline_s,
            tuple(sorted(set(self.places.values()))) if self.state is VeState.RUNNING else (),
            head.why_not.get(vjob.name, ""),
            number=self.rank,
            user=vjob.user,
            array=vjob.array,
            index=vjob.index,
            array_size=vjob.array_size,
            time_s=vjob.time_s,
            turns=self.turns,
            waited_s=max(age_s - ran_s - until_now.slept_s, 0.0),
            slept_s=until_now.slept_s,
            cpu_s=head.cpu_s.get(self.rank, 0.0),
            memory_mib=sum(spec.memory_mib for spec in vjob.vms),
            restarts=self.restarts,
            exits=self.exits,
            key=vjob.key,
        )


class Ended(msgspec.Struct, frozen=True):
    """A vjob in the history, kept until `until_s` of the queue's clock."""

    row: VjobRow
    until_s: float


class Head(msgspec.Struct, frozen=True):
    """The queue's clock, which runs while it has a leader, and the count of submitted vjobs.

    `why_not` says why each vjob does not run. `cpu_s` is each vjob's CPU time, by rank. `strays` maps each
    absent host to the abandoned VMs that it may still have.
    """

    now_s: float = 0.0
    submitted: int = 0
    why_not: dict[str, str] = {}
    cpu_s: dict[int, float] = {}
    strays: dict[str, tuple[str, ...]] = {}


class SubmitVjob(Ask["Queued"], frozen=True):
    """Put a vjob and `more` at the end of the queue, all or none.

    `limited`: their devices count against the quota of their user.
    """

    vjob: Vjob
    more: tuple[Vjob, ...] = ()
    by: By = msgspec.UNSET
    limited: bool = False


class CancelVjob(Ask["Queued"], frozen=True):
    """Take a vjob or an array out of the queue, and kill its VMs."""

    name: str
    by: By = msgspec.UNSET


class PrioritizeVjob(Ask["Queued"], frozen=True):
    """Give a vjob or an array another priority."""

    name: str
    priority: int
    by: By = msgspec.UNSET


class ForgetVjob(Ask["Queued"], frozen=True):
    """Delete a vjob or an array from the history."""

    name: str


class ListVjobs(Ask["Queued"], frozen=True):
    """Ask for the queue in order, and for the vjobs that have `ended`."""

    ended: bool = False


class QueueChanged(Message, frozen=True):
    """To the leader: do not wait for the next period."""


class AskQueueClock(Ask["QueueClock"], frozen=True):
    """To the leader."""


class QueueClock(Answer, frozen=True):
    now_s: float


class Queued(Fallible, frozen=True):
    """The vjobs concerned, or `error` (with `kind` and `hint`) when nothing was done."""

    vjobs: tuple[VjobRow, ...] = ()

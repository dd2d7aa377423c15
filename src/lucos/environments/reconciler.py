"""The reconciler of VEs: it finishes interrupted work, restarts lost VMs and makes periodic checkpoints.

A VE's reconciler is the first live host after the VE's name on the ring. It reads the records. Where an
unlocked VE differs from its goal, it asks an environments tracker to repair that. A VM restarts only once its
ownership record says that it runs nowhere. Two hosts may act as reconciler for a while without harm: locks
and ownership records decide.

One tracker handles the failover of all VMs of a failed host: the tracker of that host's successor on the
ring. It spreads the VMs, whereas independent trackers would all choose the emptiest host.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from functools import partial
from math import inf

from msgspec.structs import replace

from lucos.actors import Actor, Calls, Message, Reminder, Timer, World, address, node_of, perform
from lucos.actors.ports import (
    HYPERVISOR,
    REGISTRY,
    SOLVER,
    SWITCHED_OFF,
    DomainChanged,
    Record,
    RegistryChanged,
    RegistryReply,
    RegistryWatch,
    Subscribe,
    Warm,
)
from lucos.common.backoff import Backoff
from lucos.common.errors import LucError, RegistryFailed
from lucos.environments.context import ACTION_TIMEOUT_S
from lucos.environments.messages import (
    ENVIRONMENTS,
    CheckpointVe,
    FinishBootSwaps,
    FinishRename,
    Managed,
    ManageVms,
    RestoreVe,
    SwitchVe,
)
from lucos.environments.name_lookup import ve_of
from lucos.environments.near.messages import FollowVes
from lucos.environments.records import checkpoints
from lucos.environments.records.machines import record_machines
from lucos.environments.records.ves import VES, decode
from lucos.environments.workflows.disks.expiry import TEND_S
from lucos.environments.workflows.host_return import resume_own_vms
from lucos.environments.workflows.restart import WAITING
from lucos.environments.workflows.terminate import UNCONFIRMED
from lucos.model import Restart, VeState, VirtualEnvironment
from lucos.model.events import EventKind
from lucos.networks.traffic import NEAR
from lucos.overlay.members import Status
from lucos.overlay.messages import MEMBERSHIP, LookedUp, Lookup, MembersChanged, Watch
from lucos.overlay.ring import POSITIONS, Ring, ring_distance, ring_position
from lucos.registry.client import TIMEOUT_S, read_each, read_keys
from lucos.registry.encoding import failure
from lucos.resources.claim_index import read_claims
from lucos.resources.ownership import HOSTS, VMS, Claim
from lucos.volumes.messages import TendVolumes
from lucos.volumes.records import VOLUMES

RECONCILER = "guardian"  # the address that earlier releases use
POLL_S = 2.0
IDLE_POLL_S = 10.0
# In a cluster larger than a view, a failed host's successor on the ring notifies the affected reconcilers. As
# a fallback, reconcilers list all VEs and read leases periodically; they list less often above MANY_VES.
LOST_S, LEASES_S, LIST_S, MANY_VES = 60.0, 60.0, 60.0, 250
# Below WATCH_FROM_VES, polling is cheaper than a watch. Above WATCHED_VES_MAX own VEs, a host watches all.
WATCH_FROM_VES, WATCHED_VES_MAX = 20, 16
_DEPARTED = {Status.DEAD, Status.LEFT}
# Polling interval while a dead host's lease runs out, which takes seconds.
SOON_S = 0.5
# Time for a host to record that its VM has ended.
ATTEND_S = 0.3
# A request to another host's tracker may get lost. After this time, the VE's lock shows whether it arrived.
ELSEWHERE_TIMEOUT_S = 30.0
WAIT_FIRST_S = 1.0
# The longest backoff between restarts of a failing VM, and between tries to repair a VE.
VM_WAIT_MAX_S, VE_WAIT_MAX_S = 300.0, 20.0
# After this time without a new try, the backoff starts over.
RECOVERED_S = 600.0
# Overdue checkpoints are spread over this time.
OVERDUE_S = 60.0


class _Round(Reminder, frozen=True):
    """Timer: read the records."""


class VmEnded(Message, frozen=True):
    """To the reconciler of a VE: one of its VMs has ended, or its lock's holder is gone."""


class HostLost(Message, frozen=True):
    """To the reconciler of a VE: `node` failed while running VMs of the VE. The sender places them again."""

    node: str


class Reconciler(Actor):
    """Reconciles the VEs that the ring assigns to this host.

    With `in_turn` (the host sets `boots_at_once`), this host's VMs are resumed a few at a time. With a
    `clock` for Unix time, the checkpoint interval counts from the newest recorded checkpoint. Routine polls
    are at least `quiet_s` apart.
    """

    def __init__(
        self,
        world: World,
        *,
        in_turn: bool = False,
        clock: Callable[[], float] | None = None,
        quiet_s: float = 0.0,
    ) -> None:
        super().__init__(world)
        self._clock, self._quiet_s = clock, quiet_s
        self._calls = Calls(world)
        self._ring = Ring([world.node])
        self._whole = True
        self._lost: dict[str, tuple[str, float]] = {}  # dead host -> reporting host, expiry time
        self._busy: dict[str, tuple[str, int]] = {}  # task -> host whose tracker was asked, call id
        self._vm_starts = _BackoffByName(VM_WAIT_MAX_S)
        self._ve_tries = _BackoffByName(VE_WAIT_MAX_S)
        self._reported: dict[str, str] = {}  # task -> last reported reason for waiting
        self._checkpoint_due_s: dict[str, float] = {}
        self._leases_due_s = 0.0
        self._tend_due_s = world.now_s() + TEND_S
        self._mine: list[str] = []
        self._list_due_s = 0.0
        self._watched: tuple[str, ...] = ()
        self._watching = self._following = False
        self._read_due_s = 0.0  # the next read, unless the watch reports a change
        self._claimants: set[str] = set()
        self._holders: set[str] | None = None
        perform(resume_own_vms(world, self._calls, in_turn=in_turn))
        self._due_s = inf
        self._timer: Timer | None = None
        self._poll_in(POLL_S)
        world.send(MEMBERSHIP, Watch())
        world.send(HYPERVISOR, Subscribe())

    def receive(self, message: Message, sender: str) -> None:
        if self._calls.settle(message):
            return
        match message:
            case MembersChanged():
                self._members_changed(message)
            case DomainChanged(vm=vm, change="crashed" | "stopped", detail=detail, spec=spec) if spec:
                if spec.leased:
                    perform(self._tell(ve_of(vm), VmEnded()))
                elif detail == SWITCHED_OFF and not spec.fresh:
                    off = partial(ManageVms, verb="note-off", target=vm)
                    self._calls.ask(ENVIRONMENTS, off, ACTION_TIMEOUT_S, lambda _answer: None)
            case DomainChanged(change="started" | "resumed" | "arrived", spec=spec) if spec:
                perform(record_machines(self._calls, [spec]))
            case VmEnded():
                self._poll_in(ATTEND_S, new=True)
            case HostLost(node=node):
                self._lost[node] = node_of(sender), self.world.now_s() + LOST_S
                self._poll_in(ATTEND_S, new=True)
            case _Round():
                due_s, self._due_s = self._due_s, inf
                perform(self._poll(due_s))
            case RegistryChanged():
                self._watching, self._read_due_s = bool(self._watched), 0.0
            case _:
                pass

    def _members_changed(self, message: MembersChanged) -> None:
        self._whole = message.whole
        here = {self.world.node, *(member.node for member in message.members if member.present)}
        if self._whole:  # a witness may be slow and far away
            here = here - {member.node for member in message.members if member.witness} or here
        gone = [node for node in self._ring.names if node not in here]
        for node in gone:
            self._ring.discard(node)
            if self._whole:  # it may have been the registry member that served the watch
                self._read_due_s = 0.0
        for node in here.difference(self._ring.names):
            self._ring.add(node)
        if any(self._reconciler_of(node) == self.world.node for node in gone):
            self._poll_in(0.0, new=True)  # this host inherits that host's VEs
        departed = {member.node: member.status for member in message.members if not member.present}
        if self._whole or any({change.before, change.after} & _DEPARTED for change in message.changed):
            # A change of membership may let failed repairs succeed.
            self._ve_tries.forget()
        for node, call_id in [*self._busy.values()]:
            if node in departed:
                self._calls.give_up(call_id)
        for node in gone:
            if node in departed and not self._whole and self._reconciler_of(node) == self.world.node:
                perform(self._report_loss(node, departed[node] is Status.DEAD))

    async def _report_loss(self, node: str, died: bool) -> None:
        """Notify the reconcilers of VEs that the departed host had locked, or had VMs of.

        They may not have it in their view. If it left cleanly, its VMs still run.
        """
        listed = _records(await read_keys(self._calls, VES.prefix))
        concerned: dict[str, Message] = {
            VES.name(record.key): VmEnded() for record in listed if record.holder == node
        }
        if died:
            with suppress(LucError):  # the reconcilers also read the leases periodically
                claims, _ = await read_claims(self._calls, node)
                concerned |= {ve_of(vm): HostLost(node) for vm, c in claims.items() if node in c.nodes}
        for ve, news in concerned.items():
            perform(self._tell(ve, news))

    async def _tell(self, ve: str, message: Message) -> None:
        """Send a message to the VE's reconciler, which may be outside the view."""
        reconciler = self._reconciler_of(ve)
        if not self._whole:
            lookup = partial(Lookup, key=ve)
            found: LookedUp | None = await self._calls.reply(MEMBERSHIP, lookup, TIMEOUT_S)
            reconciler = found.holders[0].node if found and found.holders else reconciler
        self.world.send(address(reconciler, RECONCILER), message)

    # --- reading the records ----------------------------------------------------------------------------

    async def _poll(self, at_s: float) -> None:
        """Read the records of this host's VEs, and reconcile each."""
        if self.world.now_s() >= self._tend_due_s:
            self._tend_due_s = self.world.now_s() + TEND_S
            if self._reconciler_of(VOLUMES.prefix) == self.world.node:
                self.world.send(ENVIRONMENTS, TendVolumes())
        if (self._whole or self.world.now_s() >= self._list_due_s) and not await self._list():
            self._poll_in(POLL_S)
            return
        mine = self._mine
        self._wake_at(
            self.world.now_s() + max(POLL_S if mine and self._whole else IDLE_POLL_S, self._quiet_s)
        )
        self._checkpoint_due_s = {ve: due_s for ve, due_s in self._checkpoint_due_s.items() if ve in mine}
        if not mine:
            self._follow([])
            return
        unchanged = self._watching and at_s < self._read_due_s
        if unchanged and (not self._whole or await self._leases(self._claimants) == self._holders):
            self._wake_at(self._read_due_s)
            return
        now_s = self.world.now_s()
        self._read_due_s = self._leases_due_s if self._leases_due_s > now_s + SOON_S else now_s + LEASES_S
        replies = await read_each(self._calls, _prefixes(mine))
        ves = [ve for name in mine for ve in decode(replies[VES.key(name)])[0] if ve.name == name]
        holders = {VES.name(r.key): r.holder for name in mine for r in _records(replies[VES.key(name)])}
        known = {vm: claim for name in mine for vm, claim in _claims(replies[VMS.key(f"{name}.")]).items()}
        self._claimants = {node for claim in known.values() for node in claim.nodes}
        leases = self._holders = await self._leases(self._claimants)
        if leases is None or any(failure(reply) for reply in replies.values()):
            self._poll_in(POLL_S)
            return
        self._follow([replace(ve, settled=False) if holders[ve.name] else ve for ve in ves])
        # The largest first: their rules leave them the fewest places.
        for ve in sorted(ves, key=lambda ve: -len(ve.vms)):
            if holders[ve.name] or ve.name in self._busy:
                self._poll_in(POLL_S)
            else:
                self._reconcile(ve, known, leases)

    def _follow(self, ves: list[VirtualEnvironment]) -> None:
        """Send the VEs with a `near` rule to the near tracker, which migrates VMs of settled VEs only."""
        ruled = tuple(ve for ve in ves if ve.is_part or any(vm.near_to for vm in ve.vms))
        if ruled or self._following:
            self.world.send(NEAR, FollowVes(ruled))
        self._following = bool(ruled)

    async def _list(self) -> bool:
        """List the VEs that this host reconciles. Returns False if the registry read fails."""
        if self._reconciler_of(self.world.node) != self.world.node:  # a witness is not on the ring
            self._mine = []
            return True
        listed = await read_keys(self._calls, VES.prefix)
        if failure(listed) or listed is None:
            return False
        end = ring_position(self.world.node)
        start = ring_position(self._ring.before(end, 1)[0])
        names = [VES.name(record.key) for record in listed.records]
        # Every host lists all VEs, so the interval grows with their number.
        self._list_due_s = self.world.now_s() + LIST_S * max(1.0, len(names) / MANY_VES)
        reach = ring_distance(start, end) or POSITIONS
        self._mine = [ve for ve in names if 0 < ring_distance(start, ring_position(ve)) <= reach]
        self._reported = {
            task: why for task, why in self._reported.items() if task.partition("/")[0] in self._mine
        }
        watched = _prefixes(self._mine) if len(self._mine) <= WATCHED_VES_MAX else (VES.prefix, VMS.prefix)
        watched = watched if len(names) >= WATCH_FROM_VES else ()
        if watched != self._watched:
            self._watched, self._watching = watched, False
            self.world.send(REGISTRY, RegistryWatch(watched))
        return True

    async def _leases(self, claimants: set[str]) -> set[str] | None:
        """The `claimants` that hold their lease; None if the registry read fails.

        In a cluster larger than the view, `HostLost` reports failures, so all leases are read only
        periodically.
        """
        now_s = self.world.now_s()
        self._lost = {node: lost for node, lost in self._lost.items() if lost[1] > now_s}
        if self._whole:
            keys = [HOSTS.prefix]
        elif now_s + SOON_S >= self._leases_due_s:
            self._leases_due_s = now_s + LEASES_S
            keys = [HOSTS.key(node) for node in sorted(claimants)]
        else:
            keys = [HOSTS.key(node) for node in sorted(claimants & self._lost.keys())]
        replies = await read_each(self._calls, keys)
        if any(failure(reply) for reply in replies.values()):
            return None
        records = {HOSTS.name(r.key): r for reply in replies.values() if reply for r in reply.records}
        unread = set() if self._whole else {node for node in claimants if HOSTS.key(node) not in keys}
        holding = unread | {node for node in claimants & records.keys() if records[node].holder}
        for node in sorted(holding & records.keys()):
            gone = node not in self._ring if self._whole else node in self._lost
            if gone and not records[node].value:
                # Its VMs need placing when its lease ends, so start the solver now.
                self._poll_in(SOON_S)
                self.world.send(address(self._reconciler_of(node), SOLVER), Warm())
        return holding

    def _poll_in(self, delay_s: float, *, new: bool = False) -> None:
        """Read the records within `delay_s`. With `new`, list this host's VEs again too."""
        self._list_due_s = 0.0 if new else self._list_due_s
        due_s = self.world.now_s() + delay_s
        self._read_due_s = min(self._read_due_s, due_s)
        self._wake_at(due_s)

    def _wake_at(self, due_s: float) -> None:
        if due_s < self._due_s:
            self._due_s = due_s
            if self._timer:
                self._timer.cancel()
            self._timer = self.world.after(max(0.0, due_s - self.world.now_s()), _Round())

    def _reconciler_of(self, ve: str) -> str:
        return self._ring.after(ring_position(ve), 1)[0]

    # --- reconciling ------------------------------------------------------------------------------------

    def _reconcile(self, ve: VirtualEnvironment, known: Mapping[str, Claim], holders: set[str]) -> None:
        """Request what an unlocked VE still needs to reach its goal."""
        if ve.renaming:
            self._poll_in(POLL_S)
            if ve.renaming == ve.name:
                self._request(ve, partial(FinishRename, ve=ve.name))
            return
        if ve.boot_swaps:
            self._request(ve, partial(FinishBootSwaps, ve=ve.name))
            return
        if ve.state is VeState.TERMINATED:
            # An adopted VM's disks are the originals, so never delete them.
            verb = "shutdown" if any(vm.adopted for vm in ve.vms) else "remove"
            self._request(ve, partial(ManageVms, verb=verb, target=ve.name))
            return
        if ve.state is VeState.STOPPED:
            if not ve.settled:
                self._request(ve, partial(ManageVms, verb="finish", target=ve.name))
            elif ve.ending:
                self._request(ve, partial(SwitchVe, ve=ve.name))
            return
        if ve.state is VeState.RESTORING:
            self._request(ve, partial(RestoreVe, ve=ve.name, number=ve.restored, finish_only=True))
            return
        begun = ve.state is VeState.WAITING or not ve.settled
        on = ve.on
        restart = [vm.id for vm in on if begun and not vm.leased]
        ended, gone, resting = [], [], []
        lost_with: set[str] = set()
        wakes = ve.state in (VeState.WAITING, VeState.RUNNING)
        lost = []
        for vm in (vm.id for vm in on if vm.leased):
            claim = known.get(vm)
            if claim is not None and holders.intersection(claim.nodes):
                continue
            rests = claim and claim.ended == "stopped" and ve.reliability.restart is not Restart.ALWAYS
            rests = rests and vm not in (ve.rebooting or ())
            if (rests and ve.state is VeState.RUNNING) or not wakes:
                gone.append(vm)
                resting += [vm] if rests else []
            elif claim is None or claim.ended in ("", "lost"):  # its host failed: no backoff
                restart.append(vm)
                lost_with.update(claim.nodes if claim else ())
                lost += [vm] if claim else []
            elif self._vm_starts.may(vm, self.world.now_s()):
                ended.append(vm)
            else:
                self._poll_in(POLL_S)
        if begun or restart or ended or ve.ending:
            first = min(lost_with, default="")
            at = self._lost[first][0] if first in self._lost else self._reconciler_of(first) if first else ""
            switch = partial(
                SwitchVe, ve=ve.name, restart=(*restart, *ended), gone=tuple(gone), lost=tuple(lost)
            )
            self._request(ve, switch, at=at, ended=ended)
        elif resting:  # its guest switched it off
            self._request(ve, partial(ManageVms, verb="finish", target=resting[0]))
        elif ve.state is VeState.RUNNING and ve.vms and ve.reliability.checkpoint_every_s:
            self._checkpoint_if_due(ve, ve.reliability.checkpoint_every_s)

    def _checkpoint_if_due(self, ve: VirtualEnvironment, every_s: float) -> None:
        now_s = self.world.now_s()
        if self._clock and ve.name not in self._checkpoint_due_s:
            self._checkpoint_due_s[ve.name] = now_s + every_s
            perform(self._recall_checkpoint(ve.name, every_s, self._clock))
        # Without a clock, the age of the last checkpoint is unknown: start at a random point of the interval.
        due_s = self._checkpoint_due_s.setdefault(ve.name, now_s + every_s * self.world.random.random())

        def kept() -> None:
            self._checkpoint_due_s[ve.name] = now_s + every_s

        self._poll_in(max(due_s - now_s, POLL_S))
        if now_s >= due_s:
            take = partial(CheckpointVe, ve=ve.name, memory=ve.reliability.checkpoint_memory, seal=True)
            self._request(ve, take, kept, task=f"{ve.name}/checkpoint")

    async def _recall_checkpoint(self, ve: str, every_s: float, clock: Callable[[], float]) -> None:
        """Continue the checkpoint schedule of an earlier agent or another host."""
        try:
            made = [each for each in await checkpoints.read(self._calls, ve) if not (each.void or each.note)]
        except RegistryFailed:
            self._checkpoint_due_s.pop(ve, None)
        else:
            left_s = min(made[-1].time_s + every_s - clock(), every_s) if made else 0.0
            soon_s = min(every_s, OVERDUE_S) * self.world.random.random()
            self._checkpoint_due_s[ve] = self.world.now_s() + (left_s if left_s > 0 else soon_s)
        self._poll_in(POLL_S)

    def _request(
        self,
        ve: VirtualEnvironment,
        question: Callable[[int], Message],
        then: Callable[[], None] = lambda: None,
        at: str = "",
        ended: Collection[str] = (),
        task: str = "",
    ) -> None:
        """Send `question` to a tracker, unless the VE is in backoff. Calls `then` on success.

        The first try goes to the host `at` if given, later tries to this host. VMs in `ended` stopped by
        themselves, so each restart lengthens their backoff. A `task` (VE/NAME) runs beside the VE's repairs,
        and has its own backoff.
        """
        here, now_s, task = self.world.node, self.world.now_s(), task or ve.name
        self._poll_in(POLL_S)
        if task in self._busy or not self._ve_tries.may(task, now_s):
            return
        node = here if self._ve_tries.failed(task) else at or here

        def done(answer: Managed | None) -> None:
            del self._busy[task]
            self._poll_in(POLL_S)
            waits = (o for o in answer.outcomes if o.state in (WAITING, UNCONFIRMED)) if answer else ()
            why = answer.error if answer else f"{node} did not answer"
            why = why or next((f"{o.vm}: {o.error}".removeprefix(f"{ve.name}: ") for o in waits), "")
            if not why:
                self._reported.pop(task, None)
            elif self._reported.get(task) != why:
                self._reported[task] = why
                self.world.emit(EventKind.VE_WAITS, ve.name, why)
            if answer is None or answer.error:
                return
            for outcome in answer.outcomes:
                if outcome.state and outcome.vm in ended:
                    self._vm_starts.note(outcome.vm, self.world.now_s())
            if all(outcome.ok for outcome in answer.outcomes):
                self._ve_tries.forget(task)
                then()

        self._ve_tries.note(task, now_s)
        timeout_s = ACTION_TIMEOUT_S if node == here else ELSEWHERE_TIMEOUT_S
        self._busy[task] = node, self._calls.ask(address(node, ENVIRONMENTS), question, timeout_s, done)


def _prefixes(ves: list[str]) -> tuple[str, ...]:
    """The key prefixes of these VEs' records and of their VMs' ownership records."""
    return tuple(prefix for ve in ves for prefix in (VES.key(ve), VMS.key(f"{ve}.")))


def _records(reply: RegistryReply | None) -> tuple[Record, ...]:
    return reply.records if reply else ()


def _claims(reply: RegistryReply | None) -> dict[str, Claim]:
    """The non-empty ownership records in a reply, by VM."""
    found = {VMS.name(record.key): VMS.value(record) for record in _records(reply)}
    return {vm: claim for vm, claim in found.items() if claim.nodes or claim.ended}


class _BackoffByName:
    """Exponential backoff by name: each try within `RECOVERED_S` of the last doubles the wait."""

    def __init__(self, wait_max_s: float) -> None:
        self._backoff = Backoff(WAIT_FIRST_S, wait_max_s)
        self._tries: dict[str, tuple[float, float]] = {}  # name -> time of the last try, wait

    def may(self, name: str, now_s: float) -> bool:
        at_s, wait_s = self._tries.get(name, (0.0, 0.0))
        return now_s >= at_s + wait_s

    def failed(self, name: str) -> bool:
        """Whether `name` was tried since its last reset."""
        return name in self._tries

    def note(self, name: str, now_s: float) -> None:
        at_s, wait_s = self._tries.get(name, (-inf, 0.0))
        recovered = now_s - at_s > RECOVERED_S
        self._tries[name] = (now_s, self._backoff.after(0.0 if recovered else wait_s))

    def forget(self, name: str = "") -> None:
        """Reset the backoff of `name`, or of all names."""
        if name:
            self._tries.pop(name, None)
        else:
            self._tries.clear()

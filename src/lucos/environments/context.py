"""Shared context of VE workflows: surveys of hosts and records, locks, and requests to hosts."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection, Container, Iterable, Iterator, Mapping
from contextlib import contextmanager
from copy import copy
from dataclasses import dataclass, field
from functools import partial
from typing import TypeVar

from msgspec import UNSET
from msgspec.structs import replace

from lucos.actors import Calls, Message, Reply, World, address, perform
from lucos.actors.attribution import By, on_behalf
from lucos.actors.conversation import together
from lucos.common.errors import ErrorKind, OperationFailed, RegistryFailed, UnknownObject
from lucos.environments.messages import Surveyed
from lucos.environments.name_lookup import left_behind, locations, once_each, ve_of
from lucos.environments.placement import Placer, hosts_named
from lucos.environments.records.locks import PATIENCE_S, QUEUE_S, Lock, Locks, locked
from lucos.environments.records.ves import VES, decode, read_namesakes
from lucos.environments.sleepers import ASK_S, POWER_SAVER, AskSleepers
from lucos.environments.surveyor import Surveyor
from lucos.environments.waiting.queue import Occupied, RequestQueue, Ticket
from lucos.model import AnyAction, Outcome, Plan, VirtualEnvironment, VmSpec
from lucos.model.events import EventKind
from lucos.model.vm.near import site_in
from lucos.overlay.members import Member, Status
from lucos.overlay.messages import MEMBERSHIP, Attend, MembersChanged
from lucos.registry.client import read_each
from lucos.registry.encoding import decode as records_of
from lucos.registry.encoding import failure, record_of
from lucos.resources.messages import HOST, Execute, Executed
from lucos.resources.ownership import HOSTS, VMS, Claim
from lucos.resources.plan_execution import RESEND_S, Execution, host_gone
from lucos.resources.vm_orders import Delivery

# Leaves part of membership's `attended_max` to this host's scheduler.
ATTENDED_MAX = 32
ACTION_TIMEOUT_S = 300.0
"""Timeout for silence from a host or tracker during an action. The action itself has no time limit."""
LOST = "lost"

T = TypeVar("T")


class _Others(Container[str]):
    def __init__(self, hosts: Container[str]) -> None:
        self._hosts = hosts

    def __contains__(self, host: object) -> bool:
        return host not in self._hosts


@dataclass
class _Hosts:
    """Host membership state, shared by all copies of a `TrackerContext`."""

    gone: set[str] = field(default_factory=set)
    left: set[str] = field(default_factory=set)
    attended: tuple[str, ...] = ()


BootHold = Callable[[VirtualEnvironment], str]
"""Says why a VE must not boot without a command; empty if it may."""


class TrackerContext:
    """The shared state of one environments tracker, which forwards membership changes to it."""

    def __init__(self, world: World, boot_hold: BootHold | None = None) -> None:
        self.world = world
        self.boot_hold = boot_hold
        self.calls = Calls(world)
        self.placer = Placer(world, self.calls)
        self.locks = Locks(world, self.calls)
        self._queue = RequestQueue(world, self.calls)
        self.ticket: Ticket | None = None  # the reconciler has none: it decides again instead of waiting
        self.user = self.owner = ""
        self.confined = self.expects_sleepers = False
        self.surveyor = Surveyor(world, self.calls)
        self.deploying: set[str] = set()
        self._hosts = _Hosts()
        self._asked: dict[int, Collection[str]] = {}  # by call, the hosts whose death ends it

    def for_user(
        self, user: str, ticket: Ticket, *, confined: bool = False, owner: str = ""
    ) -> TrackerContext:
        """A context for one user's request. Events and orders name the user. `owner` gets all new objects."""
        mine = copy(self)
        mine.user, mine.world = user, on_behalf(self.world, user)
        mine.ticket, mine.confined, mine.owner = ticket, confined, owner or user
        return mine

    @property
    def by(self) -> By:
        return self.user or UNSET

    @property
    def gone(self) -> set[str]:
        """The hosts that have died or left."""
        return self._hosts.gone

    @property
    def left(self) -> set[str]:
        """The gone hosts that left cleanly: their VMs still run."""
        return self._hosts.left

    @property
    def members(self) -> tuple[Member, ...]:
        """The live hosts in this host's membership view."""
        return tuple(m for m in self.surveyor.members.values() if m.present)

    def progress(self, subject: str, text: str) -> None:
        self.world.emit(EventKind.VM_PROGRESS, subject, text)

    @contextmanager
    def repeating(self, period_s: float, action: Callable[[], Awaitable[None]]) -> Iterator[None]:
        """Run `action` after each `period_s`, until the block ends."""
        active = True

        async def repeat() -> None:
            await self.calls.pause(period_s)
            while active:
                await action()
                await self.calls.pause(period_s)

        perform(repeat())
        try:
            yield
        finally:
            active = False

    def members_changed(self, message: MembersChanged) -> None:
        members = message.members
        absent = [m for m in members if not m.present]
        self._hosts.gone = {m.node for m in absent}
        self._hosts.left = {m.node for m in absent if m.status is Status.LEFT}
        # Dead hosts outside the view appear only among the changes.
        self._hosts.gone |= {change.node for change in message.changed if change.after is Status.DEAD}
        self.surveyor.members = {m.node: m for m in members}
        self.surveyor.whole = message.whole
        self._give_up_on_the_dead()

    def absent(self, survey: Surveyed) -> Container[str]:
        """The hosts that are known not to answer."""
        if survey.partial:
            return {*self.gone, *survey.silent, *survey.lost} - survey.snapshots.keys()
        return _Others(survey.snapshots)

    def lock(
        self,
        ve: str,
        *,
        new: VirtualEnvironment | None = None,
        finishing: bool = False,
        patience_s: float = 0.0,
    ) -> Lock:
        """The VE's lock, for `async with`. Entering raises `Occupied` if it stays taken.

        A workflow that has changed something already cannot be repeated, and so gives a `patience_s`.
        """
        patience_s = patience_s or (QUEUE_S if self.ticket else PATIENCE_S)
        return Lock(self.locks, self.calls, ve, patience_s, new, finishing=finishing)

    async def check_unlocked(self, ve: str) -> None:
        """Make a request that needs no lock wait for the holder of the VE's lock."""
        if self.ticket and (record := await VES.record(self.calls, ve)) and record.holder:
            raise locked(ve, record.holder)

    async def in_turn(self, attempt: Callable[[], Awaitable[T]]) -> T:
        """Repeat `attempt` while it raises `Occupied`, if this request may wait."""
        return await (self._queue.run(self.ticket, attempt, self._recheck) if self.ticket else attempt())

    async def _recheck(self, subject: str) -> None:
        """During a long wait the registry may fail, and a VE or its name may pass to another owner."""
        try:
            ve = await VES.get(self.calls, ve_of(subject))
        except RegistryFailed:
            raise Occupied(subject, "the registry does not answer") from None
        if self.confined and ve and ve.owner != self.owner:
            raise UnknownObject(f"{ve.name} is not a VE of {self.owner}", hint="luc ve ls lists your VEs")

    async def poll(
        self,
        ve: str = "",
        nodes: Iterable[str] = (),
        *,
        capacity: bool = False,
        new: bool = False,
        quick: bool = False,
        records: bool = True,
        other_ves: bool = True,
        namesakes: bool = False,
    ) -> Surveyed:
        """Survey the hosts and the records. The result's `error` says why records could not be read.

        With `ve`, in a cluster larger than the membership view, only that VE's hosts and `nodes` are asked.
        `capacity` adds the hosts in the view. This needs a recorded VE, or a `new` one with only leased VMs.
        Without `other_ves`, their records are read only if `ve` is not on record. With `namesakes`, only
        the records that may have the name `ve`, and those that the placer needs, are read.
        """
        if (
            ve
            and not self.surveyor.whole
            and (part := await self._look_at(ve, nodes, capacity=capacity, new=new, namesakes=namesakes))
        ):
            return part
        # Read records first: a returning host deletes its note, and then reports its VMs itself.
        stopped = any(m.status is Status.LEFT for m in self.surveyor.members.values())
        own = () if other_ves or not ve else (VES.key(ve),)
        key = own[0] if own else VES.prefix
        wanted = (key, HOSTS.prefix) if stopped or not self.surveyor.whole else (key,)
        named = await read_namesakes(self.calls, ve, self.placer.recent_ves()) if namesakes else None
        prefixes = wanted[1:] if named else wanted
        replies = await read_each(self.calls, prefixes, exact=own) if records and prefixes else {}
        if own and decode(replies.get(key)) == ((), ""):
            return await self.poll(quick=quick)
        asks = self.expects_sleepers and records and not quick and (named or not failure(replies[key]))
        sleepers = await self.calls.reply(POWER_SAVER, AskSleepers, ASK_S) if asks else None
        found = await self.surveyor.all_hosts(quick=quick)
        silent = (*sorted(found.silent), *(f"the hosts after {host}" for host in sorted(found.gaps)))
        departed = [found.members[host] for host in found.departed if host not in found.snapshots]
        left = {member.node for member in departed if member.status is Status.LEFT}
        ves, error = (named or decode(replies[key])) if records else ((), "registry: no quorum")
        survey = Surveyed(
            0,
            found.snapshots,
            silent,
            ves,
            error,
            away=left_behind(replies.get(HOSTS.prefix), left),
            lost=tuple(member.node for member in departed if member.status is Status.DEAD),
            members=tuple(found.members.values()),
            asleep=sleepers.hosts if sleepers else {},
            waking=sleepers.waking if sleepers else (),
            off=sleepers.off if sleepers else (),
        )
        return once_each(survey)

    async def survey(
        self,
        ve: str = "",
        nodes: Iterable[str] = (),
        *,
        capacity: bool = False,
        new: bool = False,
        other_ves: bool = True,
        namesakes: bool = False,
    ) -> Surveyed:
        """As `poll`. Raises `RegistryFailed` when the records cannot be read."""
        survey = await self.poll(
            ve, nodes, capacity=capacity, new=new, other_ves=other_ves, namesakes=namesakes
        )
        if survey.error:
            raise RegistryFailed(survey.error)
        return survey

    async def survey_for(
        self,
        ve: VirtualEnvironment,
        nodes: Iterable[str] = (),
        *,
        capacity: bool = True,
        namesakes: bool = False,
    ) -> Surveyed:
        """The survey that is needed to place `ve` on `nodes`, and with `capacity` also elsewhere."""
        if {site_in(vm.near_to) for vm in ve.vms} - {"", *(member.site.lower() for member in self.members)}:
            return await self.survey()
        new = all(vm.leased for vm in ve.vms)
        return await self.survey(
            ve.name, {*hosts_named(ve), *nodes}, capacity=capacity, new=new, namesakes=namesakes
        )

    async def _look_at(
        self, name: str, nodes: Iterable[str], *, capacity: bool, new: bool, namesakes: bool
    ) -> Surveyed | None:
        """Ask the hosts in the VE's ownership records. None if other hosts may have VMs of it."""
        keys = (VES.key(name), VMS.key(f"{name}."))
        replies = await read_each(self.calls, keys, exact=keys[:1])
        ves, error = decode(replies[keys[0]])
        claims, wrong = records_of(replies[keys[1]], Claim)
        ve = next((ve for ve in ves if ve.name == name), None)
        if ve is None and new and namesakes:
            ves, error = await read_namesakes(self.calls, name, self.placer.recent_ves())
        elif ve is None and new:
            # A new VE's name and network must be unique, so read all VEs.
            ves, error = decode((await read_each(self.calls, [VES.prefix]))[VES.prefix])
        if error or wrong or not (ve or new):
            return None
        claimed = {node for claim in claims for node in claim.nodes}
        lost = claimed & (self.gone - self.left)
        named = set(nodes)
        needed = (named | claimed) - lost
        hosts = needed | ({member.node for member in self.members} if capacity else set())
        snapshots = await self.surveyor.some_hosts(sorted(hosts))
        missing = sorted(needed - snapshots.keys())
        ves = (ve,) if ve else ves
        survey = once_each(Surveyed(0, snapshots, (), ves, members=self.members, partial=True))
        where = locations(survey)
        seen = all(vm.leased or vm.id in where for vm in (ve.vms if ve else ()))
        return await self._with_missing(survey, missing, lost) if seen and named.isdisjoint(missing) else None

    async def _with_missing(self, survey: Surveyed, missing: list[str], lost: set[str]) -> Surveyed | None:
        """Classify the `missing` hosts as stopped, silent or lost, from their registry records."""
        keys = [HOSTS.key(node) for node in missing]
        replies = await read_each(self.calls, keys, exact=keys)
        silent, away = [], dict[str, tuple[str, str]]()
        for node, reply in zip(missing, replies.values(), strict=True):
            if (record := record_of(reply, HOSTS.key(node))) is None:
                return None
            if record.value:
                away |= left_behind(reply, {node})
            elif record.holder:
                silent.append(node)
            else:
                lost = lost | {node}
        return replace(survey, silent=tuple(silent), away=away, lost=tuple(sorted(lost)))

    async def act(
        self,
        actions: Mapping[str, AnyAction],
        where: Mapping[str, str],
        cause: str,
        *,
        force: bool = False,
        specs: Mapping[str, VmSpec] | None = None,
        overbook: bool = False,
        shutdown_s: float = 0.0,
    ) -> dict[str, Executed | None]:
        """Send each VM's host an action. The answer is None if the host dies or falls silent."""
        orders = {
            vm: partial(
                Execute,
                action=action,
                cause=cause,
                spec=(specs or {}).get(vm),
                force=force,
                overbook=overbook,
                shutdown_s=shutdown_s,
                by=self.by,
                controller=bool(self.ticket and self.ticket.automatic) or UNSET,
            )
            for vm, action in actions.items()
        }
        return await self.ask_hosts(orders, where, ACTION_TIMEOUT_S, RESEND_S)

    async def ask_hosts(
        self,
        orders: Mapping[str, Callable[[int], Message]],
        where: Mapping[str, str],
        timeout_s: float,
        again_s: float = 0.0,
        vital: Collection[str] = (),
        *,
        once: bool = False,
    ) -> dict[str, Executed | None]:
        """Send each VM's host an order. The answer is None if the host dies or falls silent.

        So are all open answers when one of the `vital` hosts dies. Unless it is sent only `once`, an order
        follows a VM that has migrated, and a command's order waits for a busy VM.
        """

        async def deliver(vm: str) -> Executed | None:
            delivery = Delivery(self.world.now_s(), where[vm])
            while True:
                answer = await self._ask(delivery.node, orders[vm], timeout_s, again_s, vital)
                if (
                    answer is None
                    or once
                    or (answer.busy and not self.ticket)
                    or not delivery.repeats(answer)
                ):
                    moved = delivery.node != where[vm]
                    return replace(answer, moved_to=delivery.node) if answer and moved else answer
                if answer.busy and (text := delivery.report(self.world.now_s(), answer.error)):
                    self.progress(vm, text)
                await self.calls.pause(delivery.pause_s(self.world.now_s()))
                if answer.busy and self.ticket and self.ticket.withdrawn:
                    return answer

        answers = await together([partial(deliver, vm) for vm in orders], len(orders))
        self._attend()
        return dict(zip(orders, answers, strict=True))

    async def _ask(
        self,
        node: str,
        order: Callable[[int], Message],
        timeout_s: float,
        again_s: float,
        vital: Collection[str],
    ) -> Executed | None:
        call_id = 0

        def begin(then: Callable[[Executed | None], None]) -> None:
            nonlocal call_id
            call_id = self.calls.ask(address(node, HOST), order, timeout_s, then, again_s)
            hosts = self._asked[call_id] = node, *vital
            if not self.gone.isdisjoint(hosts):
                self.calls.give_up(call_id)
            elif node not in self._hosts.attended and len(self._hosts.attended) < ATTENDED_MAX:
                self._attend()

        answer = await Reply(begin)
        del self._asked[call_id]
        return answer

    async def ask_host(
        self, vm: str, node: str, order: Callable[[int], Message], timeout_s: float
    ) -> Executed:
        """Give one order. A host that does not answer counts as a failure of the kind `Unreachable`."""
        answer = (await self.ask_hosts({vm: order}, {vm: node}, timeout_s))[vm]
        return answer or Executed(0, False, f"{node} did not answer", ErrorKind.UNREACHABLE)

    async def carry_out(
        self,
        plan: Plan,
        specs: Mapping[str, VmSpec],
        *,
        images: Mapping[str, str] | None = None,
        rest: bool = False,
        boot_at_once: bool = False,
    ) -> dict[int, Executed | None]:
        """Execute a plan in the order of its dependencies. Returns the answers by action number.

        No action starts after a failure, because the plan's assumptions may be wrong. The plan has weighed
        CPU already, so a host that lacks it by now still takes its VMs.
        """
        begun: list[Execution] = []
        execute = partial(Execution, images=images, rest=rest, overbook=True, boot_at_once=boot_at_once)

        async def deliver(vm: str, node: str, order: Callable[[int], Execute]) -> Executed | None:
            answer = (await self.ask_hosts({vm: order}, {vm: node}, ACTION_TIMEOUT_S, RESEND_S))[vm]
            return host_gone(node) if answer is None and node in self.gone else answer

        def begin(then: Callable[[dict[str, str]], None]) -> None:
            begun.append(
                execute(plan, "", self.calls, ACTION_TIMEOUT_S, then, specs, by=self.by, deliver=deliver)
            )
            begun[0].start()

        await Reply(begin)
        self.placer.forget_counted(specs.values())
        return begun[0].outcomes

    def _attend(self) -> None:
        """Ask membership to watch the hosts with pending orders, even those outside the view."""
        busy = () if self.surveyor.whole else {node for nodes in self._asked.values() for node in nodes}
        nodes = tuple(sorted(busy))[:ATTENDED_MAX]
        if nodes != self._hosts.attended:
            self._hosts.attended = nodes
            self.world.send(MEMBERSHIP, Attend(nodes))

    def _give_up_on_the_dead(self) -> None:
        for call_id in [c for c, nodes in self._asked.items() if any(node in self.gone for node in nodes)]:
            self.calls.give_up(call_id)


def check_answers(
    answers: Mapping[str, Executed | None], where: Mapping[str, str], text: str, hint: str
) -> None:
    """Raise `OperationFailed` for the first VM whose order failed. `text` has the fields {vm} and {why}."""
    for vm, answer in answers.items():
        if answer is None or not answer.ok:
            why = answer.error if answer else f"{where[vm]} did not answer"
            raise OperationFailed(text.format(vm=vm, why=why), hint=hint)


def outcome_of(vm: str, node: str, answer: Executed | None, state: str, hidden: str = "") -> Outcome:
    """Build a VM's outcome from the answer of its host `node` ("": it has no host).

    `hidden` says why the VM may be running although no host reports it.
    """
    if not node and hidden:
        return Outcome(vm, False, "", "", hidden)
    if not node:
        return Outcome(vm, False, LOST, "", "it runs on no host")
    if answer is None:
        return Outcome(vm, False, "", node, f"{node} did not answer in time")
    done = (answer.error, answer.duration_s, answer.downtime_ms)
    return Outcome(
        vm, answer.ok, state if answer.ok else "", answer.moved_to or node, *done, note=answer.note
    )

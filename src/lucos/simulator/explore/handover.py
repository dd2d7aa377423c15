"""Model checking of the hand-over between sites: every order of its steps, with faults at every step.

The production coroutines run against a model of two cells. A coroutine cannot be copied, so its state is the
list of the answers that it got, and a replay finds its next step. A step can fail before or after its effect,
or take effect at any later time. That covers cuts, lost quorums and lost answers.

A whole VE moves by one hand-over for each VM in turn, so a `Case` has one VM that moves and others that rest.
Both cells try to end the span all the time, as they do when the command has lost its lease.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Generator, Iterator
from contextlib import closing
from functools import cache
from typing import Any, NamedTuple, cast

from lucos.common.errors import LucError, Refused, Unreachable
from lucos.environments.records.moves import Move, Owner
from lucos.sites.handover import ending, protocol
from lucos.sites.handover.ending import Standing
from lucos.sites.handover.protocol import Role
from lucos.volumes.handover import Handover
from lucos.volumes.lineage import Lineage

VM, KEY, FAILED = "shop.db", "key", "failed"
SOURCE, TARGET = 0, 1
NAMES = ("source", "target")
_MOVES = (Move(VM, KEY, "target", "h1"), Move(VM, KEY, "source", "h2", incoming=True))
_REMOTE = ("offer", "send", "tell", "is_open_at_source", "hand_history")
_ENDING = ("standing", "peers", "drop", "hand_history", "leave", "become_ordinary")
_DELAYABLE = ("change_move", "change_handover", "update_part", "offer", "tell", "release", *_ENDING[2:])
_CALM_STEPS_MAX = 100


class Faults(NamedTuple):
    """The budget of one execution.

    `cuts` fail a step. `crashes` end an agent, or its host with the guest. `suspicions` let another host
    settle a move, although its host may be well. `failovers` restart the guest on another host, while the
    first host's agent continues. `losses` destroy a site.
    """

    cuts: int = 0
    crashes: int = 0
    suspicions: int = 0
    failovers: int = 0
    losses: int = 0


class Case(NamedTuple):
    """`others`: the cells that have other VMs of the VE. For a `stopped` VM, a failover is `luc start`."""

    temporary: bool = False
    stopped: bool = False
    others: tuple[int, ...] = ()


class _Site(NamedTuple):
    """`guest` is "", "held", "runs" or "restarted". `current`: the disks have all flushed writes.

    `has_ve`, `has_span`: these records exist. `has_peer`: the span lists the other cell.
    """

    listed: bool = False
    guest: str = ""
    current: bool = False
    arrived: bool = False
    move: Move | None = None
    handover: Handover | None = None
    locked: bool = False
    lost: bool = False
    has_others: bool = False
    has_history: bool = False
    has_ve: bool = True
    has_span: bool = True
    has_peer: bool = True

    @property
    def has_vms(self) -> bool:
        return self.listed or self.has_others

    @property
    def standing(self) -> Standing:
        if not self.has_span:
            return Standing.LEFT
        if self.move or self.locked:
            return Standing.BUSY
        return Standing.OWNER if self.has_vms else Standing.EMPTY

    @property
    def runs(self) -> bool:
        return self.guest in ("runs", "restarted")


class _Task(NamedTuple):
    """A `late` task only takes its next step: its caller has given up."""

    site: int
    name: str
    answers: tuple[Any, ...] = ()
    late: bool = False


class _State(NamedTuple):
    """`accepted` is the result of the target's `arrive`."""

    sites: tuple[_Site, ...]
    tasks: frozenset[_Task]
    case: Case
    accepted: bool | None = None

    def changed(self, site: int, **fields: Any) -> _State:
        sites = (each._replace(**fields) if i == site else each for i, each in enumerate(self.sites))
        return self._replace(sites=tuple(sites))

    def with_task(self, task: _Task) -> _State:
        return self._replace(tasks=self.tasks | {task})

    def host_tasks(self, site: int) -> set[_Task]:
        return {t for t in self.tasks if t.site == site and t.name in ("begin", "settle") and not t.late}


class _Step(NamedTuple):
    name: str
    arguments: tuple[Any, ...] = ()

    def __await__(self) -> Generator[_Step, Any, Any]:
        return (yield self)


class _Cell:
    """Turns each call of the port into a step."""

    def __getattr__(self, name: str) -> Callable[..., _Step]:
        return lambda *arguments: _Step(name, arguments)

    async def offer(self, _move: Move) -> None:
        await _Step("lock")
        await _Step("offer")
        await _Step("accepted")


_CELL = cast(Any, _Cell())


class Result(NamedTuple):
    """`path` is a shortest one to the `violation`, if there is a violation."""

    states: int
    violation: str = ""
    path: tuple[str, ...] = ()


def _next_step(site: int, name: str, answers: tuple[Any, ...]) -> _Step | bool:
    """A task's next step, or whether the task has succeeded."""
    work: Any
    if name == "begin":
        work = (protocol.depart, protocol.arrive)[site](_CELL, _MOVES[site])
    elif name == "shrink":
        work = ending.shrink(_CELL)
    else:
        work = protocol.settle(_CELL, KEY, Role.FOR_SILENT if name == "helper" else Role.HOST)
    with closing(work):
        try:
            step: _Step = work.send(None)
            for answer in answers:
                step = work.throw(Unreachable(FAILED)) if answer == FAILED else work.send(answer)
        except (StopIteration, LucError) as end:
            return isinstance(end, StopIteration)
    return step


def _serve(state: _State, site: int, work: Any) -> tuple[_State, Any]:
    """Handle a request of the other cell, which writes at most once."""
    answer = None
    try:
        while True:
            state, answer = _effect(state, site, work.send(answer))
    except StopIteration as end:
        return state, end.value


def _effect(state: _State, site: int, step: _Step) -> tuple[_State, Any]:
    """The state after a step, and the step's answer. Raises `LucError` if the step is refused."""
    own, peer, answer = state.sites[site], state.sites[1 - site], None
    if step.name in _REMOTE and peer.lost:
        raise Unreachable(FAILED)
    if step.name in _ENDING:
        return _ending_effect(state, site, step.name)
    stopped = state.case.stopped
    match step.name:
        case "lock" | "boot_held" if not (own.has_span and own.has_peer):
            raise Refused(FAILED)
        case "change_move":
            state = state.changed(site, move=(answer := step.arguments[0](own.move)))
        case "change_handover":
            state = state.changed(site, handover=(answer := step.arguments[0](own.handover)))
        case "lock" | "unlock":
            state = state.changed(site, locked=step.name == "lock")
        case "offer":
            state = state.with_task(_Task(TARGET, "begin"))
        case "accepted" if not state.accepted:
            raise Refused(FAILED)
        case "boot_held":
            state = state.changed(site, guest="" if stopped else "held", locked=True, handover=None)
        case "send" if (own.guest, peer.guest) == ("runs", "held"):
            state = state.changed(site, guest="held").changed(TARGET, current=own.current, arrived=True)
        case "send" if stopped and not own.guest and peer.locked:
            state = state.changed(TARGET, current=own.current, arrived=True)
        case "send":
            raise Refused(FAILED)
        case "tell":
            state, _ = _serve(state, TARGET, protocol.learn(_CELL, "source", KEY, step.arguments[1]))
        case "is_open_at_source":
            state, answer = _serve(state, SOURCE, protocol.is_open(_CELL, KEY))
        case "is_peer_lost":
            answer = peer.lost or not (own.has_span and own.has_peer)
        case "release_if_complete" if stopped:
            answer = own.arrived
        case "release_if_complete" if own.arrived and own.guest:
            state, answer = _running(state, site, "runs"), True
        case "release" if own.guest == "held":
            state = _running(state, site, "runs")
        case "kill" if own.guest != "restarted":
            state = state.changed(site, guest="")
        case "update_part" if own.move and not own.move.applied:
            stays = own.move.owner is Owner.HERE
            state = state.changed(site, listed=stays, current=own.current and stays)
    return state, answer


def _ending_effect(state: _State, site: int, name: str) -> tuple[_State, Any]:
    own, peer = state.sites[site], state.sites[1 - site]
    match name:
        case "standing":
            return state, own.standing
        case "peers":
            return state, ((NAMES[1 - site], peer.standing),) if own.has_peer and not peer.lost else ()
        case "hand_history" if not own.has_history:
            return state, None
        case "hand_history" if peer.has_span and peer.has_peer:
            return state.changed(site, has_history=False).changed(1 - site, has_history=True), None
        case "drop" if not own.locked:
            return state.changed(site, has_peer=False), None
        case "leave" if not (own.locked or own.has_vms or own.has_history):
            return state.changed(site, has_span=False, has_ve=False, handover=None), None
        case "become_ordinary" if not own.locked:
            return state.changed(site, has_span=False, handover=None), None
    raise Refused(FAILED)


def _may_shrink(state: _State, site: int) -> bool:
    """Whether a new round could change anything. A round that only reads would multiply the states."""
    if not state.case.temporary or any(t[:2] == (site, "shrink") and not t.late for t in state.tasks):
        return False
    try:
        with closing(ending.shrink(_CELL)) as work:
            return _serve(state, site, work)[0] != state
    except LucError:
        return False


def _running(state: _State, site: int, guest: str) -> _State:
    """A guest writes as soon as it runs, which outdates the other cell's disks."""
    return state.changed(site, guest=guest).changed(1 - site, current=False)


def _restarted(state: _State, site: int) -> _State | None:
    """The state after the cell has booted the VM, if the cell would."""
    own = state.sites[site]
    try:
        handover = Lineage(VM, "", handover=own.handover).claimed().handover
    except Refused:
        return None
    return _running(state.changed(site, handover=handover), site, "restarted") if own.listed else None


def _violation(state: _State) -> str:
    if all(site.runs for site in state.sites):
        return "the VM runs twice"
    if state.sites[TARGET].runs and not state.sites[TARGET].arrived:
        return "the VM runs from an incomplete copy"
    if any(site.lost for site in state.sites):
        return ""
    if all(site.has_ve for site in state.sites) and not all(site.has_span for site in state.sites):
        return "the VE is ordinary while the other site has a part"
    if any((site.has_vms or site.has_history) and not site.has_ve for site in state.sites):
        return "a VM or a checkpoint has no VE"
    if any(site.runs and not site.current for site in state.sites) or not any(s.current for s in state.sites):
        return "a flushed write is lost"
    for own, peer in (state.sites, state.sites[::-1]):
        in_doubt = peer.move and peer.move.owner is None and state.sites[TARGET].arrived
        if own.listed and not own.move and in_doubt:
            return "the VM may go to a third site while the peer is in doubt"
    return ""


def _leftover(state: _State) -> str:
    """What is wrong with a state in which nothing more happens."""
    sites = [site for site in state.sites if not site.lost]
    for site in sites:
        is_down = site.listed and not (site.runs or state.case.stopped)
        if site.locked or site.guest == "held" or is_down or (site.runs and not site.listed):
            return "a lock, a held VM or a stale record remains"
    if len(sites) == len(state.sites) and sum(site.listed for site in sites) != 1:
        return "not exactly one site owns the VM"
    has_one_home = sum(site.has_vms for site in sites) == 1
    if state.case.temporary and has_one_home and any(site.has_span for site in sites):
        return "the span remains, although one site has all VMs"
    return ""


class HandoverExplorer:
    def __init__(self, case: Case | None = None) -> None:
        self._case = case or Case()
        self._next_step = cache(_next_step)
        self._order = cache(repr)
        self._settling: set[_State] = set()

    def explore(self, faults: Faults) -> Result:
        """Search breadth first. Without further faults, every state must also lead to one running VM."""
        case = self._case
        source = _Site(listed=True, guest="" if case.stopped else "runs", current=True, has_history=True)
        sites = source._replace(has_others=SOURCE in case.others), _Site(has_others=TARGET in case.others)
        start = _State(sites, frozenset({_Task(SOURCE, "begin")}), case), faults
        paths, frontier = {start: tuple[str, ...]()}, deque([start])
        while frontier:
            state, left = here = frontier.popleft()
            if violation := _violation(state) or self._unsettled(state):
                return Result(len(paths), violation, paths[here])
            for text, after, budget in self._transitions(state, left):
                if (there := (after, budget)) not in paths:
                    paths[there] = (*paths[here], text)
                    frontier.append(there)
        return Result(len(paths))

    def _transitions(self, state: _State, left: Faults) -> Iterator[tuple[str, _State, Faults]]:
        for site in (site for site in (SOURCE, TARGET) if not state.sites[site].lost):
            for text, after in self._progress(state, site):
                yield f"{NAMES[site]}: {text}", after, left
            for kind, text, after in self._faults(state, site, left):
                yield f"{NAMES[site]}: {text}", after, left._replace(**{kind: getattr(left, kind) - 1})

    def _steps(self, state: _State, site: int) -> Iterator[tuple[_Task, _Step]]:
        for task in sorted((task for task in state.tasks if task.site == site), key=self._order):
            yield task, cast(_Step, self._next_step(*task[:3]))

    def _progress(self, state: _State, site: int) -> Iterator[tuple[str, _State]]:
        own = state.sites[site]
        for task, step in self._steps(state, site):
            if step.name != "accepted" or not any(t.name == "begin" for t in state.host_tasks(TARGET)):
                text = f"{task.name}: {step.name}{' (late)' if task.late else ''}"
                yield text, self._answered(task, *_attempt(state, site, step))
        if own.move and not state.host_tasks(site):
            yield "settles", state.with_task(_Task(site, "settle"))
        if not (own.guest or state.case.stopped) and (after := _restarted(state, site)):
            yield "boots the VM", after
        if not own.lost and _may_shrink(state, site):
            yield "shrinks the span", state.with_task(_Task(site, "shrink"))

    def _faults(self, state: _State, site: int, left: Faults) -> Iterator[tuple[str, str, _State]]:
        for task, step in self._steps(state, site) if left.cuts else ():
            text, failed = f"{task.name}: {step.name}", self._answered(task, state, FAILED)
            yield "cuts", f"{text} fails", failed
            done, _ = _attempt(state, site, step)
            yield "cuts", f"{text} loses its answer", self._answered(task, done, FAILED)
            if step.name in _DELAYABLE:
                yield "cuts", f"{text} is delayed", failed.with_task(task._replace(late=True))
        if left.crashes:
            shrinking = {task for task in state.tasks if task[:2] == (site, "shrink") and not task.late}
            crashed = state._replace(tasks=state.tasks - state.host_tasks(site) - shrinking)
            yield "crashes", "the agent crashes", crashed
            yield "crashes", "the host crashes", crashed.changed(site, guest="")
        if left.suspicions and state.sites[site].move:
            yield "suspicions", "another host steps in", state.with_task(_Task(site, "helper"))
        if left.failovers and (after := _restarted(state, site)):
            yield "failovers", "the VM fails over", after
        if left.losses:
            others = state._replace(tasks=frozenset(task for task in state.tasks if task.site != site))
            yield "losses", "the site is lost", others.changed(site, **_Site(lost=True)._asdict())

    def _answered(self, task: _Task, state: _State, answer: Any) -> _State:
        state = state._replace(tasks=state.tasks - {task})
        if task.late:
            return state
        task = task._replace(answers=(*task.answers, answer))
        if isinstance(result := self._next_step(*task[:3]), _Step):
            return state.with_task(task)
        return state._replace(accepted=result) if task[:2] == (TARGET, "begin") else state

    def _unsettled(self, state: _State) -> str:
        """Let the cells take turns without faults."""
        seen = []
        while state not in self._settling:
            seen.append(state)
            for site in (SOURCE, TARGET):
                state = next(self._progress(state, site), ("", state))[1]
            if violation := _violation(state):
                return violation
            if len(seen) > _CALM_STEPS_MAX:
                return "the hand-over never ends"
            if state == seen[-1]:
                if leftover := _leftover(state):
                    return leftover
                break
        self._settling.update(seen)
        return ""


def _attempt(state: _State, site: int, step: _Step) -> tuple[_State, Any]:
    try:
        return _effect(state, site, step)
    except LucError:
        return state, FAILED

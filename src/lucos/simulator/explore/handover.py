"""Model checking of the hand-over between sites: every order of its steps, with faults at every step.

The production coroutines run against a model of two cells. A coroutine cannot be copied, so its state is the
list of the answers that it got, and a replay finds its next step. A step can fail before or after its effect,
or take effect at any later time. That covers cuts, lost quorums and lost answers.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Generator, Iterator
from contextlib import closing
from functools import cache
from typing import Any, NamedTuple, cast

from lucos.common.errors import LucError, Refused, Unreachable
from lucos.environments.records.moves import Move, Owner
from lucos.sites.handover import protocol
from lucos.sites.handover.protocol import Role
from lucos.volumes.handover import Handover
from lucos.volumes.lineage import Lineage

VM, KEY, FAILED = "shop.db", "key", "failed"
SOURCE, TARGET = 0, 1
NAMES = ("source", "target")
_MOVES = (Move(VM, KEY, "target", "h1"), Move(VM, KEY, "source", "h2", incoming=True))
_REMOTE = ("offer", "send", "tell", "is_open_at_source")
_DELAYABLE = ("change_move", "change_handover", "update_part", "offer", "tell", "release")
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


class _Site(NamedTuple):
    """`guest` is "", "held", "runs" or "restarted". `current`: the disks have all flushed writes."""

    listed: bool = False
    guest: str = ""
    current: bool = False
    arrived: bool = False
    move: Move | None = None
    handover: Handover | None = None
    locked: bool = False
    lost: bool = False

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
    accepted: bool | None = None

    def changed(self, site: int, **fields: Any) -> _State:
        sites = (each._replace(**fields) if i == site else each for i, each in enumerate(self.sites))
        return self._replace(sites=tuple(sites))

    def with_task(self, task: _Task) -> _State:
        return self._replace(tasks=self.tasks | {task})

    def host_tasks(self, site: int) -> set[_Task]:
        return {task for task in self.tasks if task.site == site and task.name != "helper" and not task.late}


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
    match step.name:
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
            state = state.changed(site, guest="held", locked=True, handover=None)
        case "send" if (own.guest, peer.guest) == ("runs", "held"):
            state = state.changed(site, guest="held").changed(TARGET, current=own.current, arrived=True)
        case "send":
            raise Refused(FAILED)
        case "tell":
            state, _ = _serve(state, TARGET, protocol.learn(_CELL, "source", KEY, step.arguments[1]))
        case "is_open_at_source":
            state, answer = _serve(state, SOURCE, protocol.is_open(_CELL, KEY))
        case "is_peer_lost":
            answer = peer.lost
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
    if any(site.runs and not site.current for site in state.sites) or not any(s.current for s in state.sites):
        return "a flushed write is lost"
    for own, peer in (state.sites, state.sites[::-1]):
        in_doubt = peer.move and peer.move.owner is None and state.sites[TARGET].arrived
        if own.listed and not own.move and in_doubt:
            return "the VM may go to a third site while the peer is in doubt"
    return ""


class HandoverExplorer:
    def __init__(self) -> None:
        self._next_step = cache(_next_step)
        self._order = cache(repr)
        self._settling: set[_State] = set()

    def explore(self, faults: Faults) -> Result:
        """Search breadth first. Without further faults, every state must also lead to one running VM."""
        sites = _Site(listed=True, guest="runs", current=True), _Site()
        start = _State(sites, frozenset({_Task(SOURCE, "begin")})), faults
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
        if not own.guest and (after := _restarted(state, site)):
            yield "boots the VM", after

    def _faults(self, state: _State, site: int, left: Faults) -> Iterator[tuple[str, str, _State]]:
        for task, step in self._steps(state, site) if left.cuts else ():
            text, failed = f"{task.name}: {step.name}", self._answered(task, state, FAILED)
            yield "cuts", f"{text} fails", failed
            done, _ = _attempt(state, site, step)
            yield "cuts", f"{text} loses its answer", self._answered(task, done, FAILED)
            if step.name in _DELAYABLE:
                yield "cuts", f"{text} is delayed", failed.with_task(task._replace(late=True))
        if left.crashes:
            crashed = state._replace(tasks=state.tasks - state.host_tasks(site))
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
                if any(s.locked or s.guest == "held" or s.listed != s.runs for s in state.sites):
                    return "a lock, a held VM or a stale record remains"
                if not any(site.runs or site.lost for site in state.sites):
                    return "no site owns the VM"
                break
        self._settling.update(seen)
        return ""


def _attempt(state: _State, site: int, step: _Step) -> tuple[_State, Any]:
    try:
        return _effect(state, site, step)
    except LucError:
        return state, FAILED

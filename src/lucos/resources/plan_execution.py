"""Executes a plan in the order of its dependency graph. The leader may be on any host."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from functools import partial

from msgspec import UNSET

from lucos.actors import Calls, address, perform
from lucos.actors.attribution import By
from lucos.model import Allocate, Boot, Migrate, Pause, Plan, PlannedAction, Resume, Suspend, Unpause, VmSpec
from lucos.resources.messages import HOST, Execute, Executed

PER_NODE_MAX = 2
# The interval for repeating an unanswered order, in case the answer was lost.
RESEND_S = 15.0

Deliver = Callable[[str, str, Callable[[int], Execute]], Awaitable[Executed | None]]
"""Takes a VM, its host and an order, and returns the answer."""


def host_gone(node: str) -> Executed:
    return Executed(0, False, f"{node} is gone", unsure=True)


def nodes_of(step: PlannedAction) -> tuple[str, ...]:
    """The hosts an action touches, the one that carries it out first."""
    action = step.action
    return (action.source, action.destination) if isinstance(action, Migrate) else (action.node,)


def beyond_hosts(plan: Plan) -> str:
    """Describe the first action that hosts cannot carry out; "" if there is none."""
    suspended = {step.action.vm for step in plan.actions if isinstance(step.action, Suspend)}
    for step in plan.actions:
        match step.action:
            case Resume(vm=vm, node=node, source=source) if source not in ("", node):
                if vm in suspended:
                    cause = "a lack of capacity, or a rule such as a gather that is not relocatable"
                    return f"{vm} cannot migrate live from {source} to {node}, because of {cause}"
                return f"{vm} would be resumed on {node}, and its memory is saved on {source}"
            case Allocate(vm=vm):
                return f"{vm} would be given another share, and hosts give each VM what it wants"
            case _:
                pass
    return ""


class Execution:
    """Starts each action when its dependencies have ended, at most `PER_NODE_MAX` at once on a host.

    After a failure nothing new starts. `finished(failures)` is called once nothing is in flight. `specs`
    describe the VMs to boot, and `images` overrides the images that they boot from. `deliver` sends a
    command's orders, which may wait for their VMs.
    """

    def __init__(
        self,
        plan: Plan,
        partition: str,
        calls: Calls,
        timeout_s: float,
        finished: Callable[[dict[str, str]], None],
        specs: Mapping[str, VmSpec] | None = None,
        *,
        images: Mapping[str, str] | None = None,
        rest: bool = False,
        overbook: bool = False,
        boot_at_once: bool = False,
        by: By = UNSET,
        deliver: Deliver | None = None,
    ) -> None:
        self._deliver = deliver
        self._by = by
        self._plan = plan
        self._rest = rest
        # The VMs of a batch job must pause and unpause at one instant.
        self._unlimited = (Pause, Unpause, Boot) if boot_at_once else (Pause, Unpause)
        self._overbook = overbook
        self._partition = partition
        self._calls = calls
        self._timeout_s = timeout_s
        self._finished = finished
        self._specs = specs or {}
        self._images = images or {}
        self._done: set[int] = set()
        self._started: dict[int, PlannedAction] = {}
        self._asked: dict[int, int] = {}
        self.outcomes: dict[int, Executed | None] = {}
        self._failures: dict[str, str] = {}
        self._busy: dict[str, int] = {}
        self._ended = self._halted = False

    @property
    def nodes(self) -> set[str]:
        """The hosts that carry out the plan's actions."""
        return {nodes_of(step)[0] for step in self._plan.actions}

    @property
    def in_flight(self) -> list[PlannedAction]:
        return [s for n, s in self._started.items() if n not in self._done]

    def start(self) -> None:
        """Start all that can start; ends the execution when nothing can."""
        if not (self._failures or self._halted):
            for step in self._plan.ready(self._done, set(self._started)):
                if self._has_slot(step):
                    self._launch(step)
        if not self.in_flight and not self._ended:
            self._ended = True
            self._finished(self._failures)

    def halt(self) -> None:
        """Start no more actions. `finished` is called when those in flight have ended."""
        self._halted = True

    def abandon(self) -> None:
        """Start no more actions and never call `finished`. Actions in flight continue."""
        self._failures[""] = "abandoned"
        self._ended = True
        for call_id in self._asked.values():
            self._calls.forget(call_id)

    def nodes_died(self, nodes: set[str]) -> None:
        """Fail the actions in flight on these dead hosts. The state of their VMs is unknown."""
        for step in self.in_flight:
            if nodes_of(step)[0] in nodes:
                self._settle(step, host_gone(nodes_of(step)[0]))

    def _has_slot(self, step: PlannedAction) -> bool:
        unlimited = isinstance(step.action, self._unlimited)
        return unlimited or all(self._busy.get(node, 0) < PER_NODE_MAX for node in nodes_of(step))

    def _launch(self, step: PlannedAction) -> None:
        self._started[step.number] = step
        for node in nodes_of(step):
            self._busy[node] = self._busy.get(node, 0) + 1
        vm, node, settle = step.action.vm, nodes_of(step)[0], partial(self._settle, step)
        order = partial(
            Execute,
            action=step.action,
            cause=step.reason,
            spec=self._specs.get(vm),
            partition=self._partition,
            rest=self._rest,
            overbook=self._overbook,
            image=self._images.get(vm, ""),
            by=self._by,
        )
        if self._deliver:
            perform(self._await(step, self._deliver(vm, node, order)))
        else:
            to = address(node, HOST)
            self._asked[step.number] = self._calls.ask(to, order, self._timeout_s, settle, RESEND_S)

    async def _await(self, step: PlannedAction, delivery: Awaitable[Executed | None]) -> None:
        answer = await delivery
        if answer is None or not answer.ok:
            await self._calls.pause(0.0)  # a dead host fails at once, while `start` still launches actions
        self._settle(step, answer)

    def _settle(self, step: PlannedAction, answer: Executed | None) -> None:
        if step.number in self._done:
            return
        self._done.add(step.number)
        self._calls.forget(self._asked.get(step.number, 0))
        for node in nodes_of(step):
            self._busy[node] -= 1
        self.outcomes[step.number] = answer
        if answer is None:
            self._failures[step.action.vm] = "no answer in time"
        elif not answer.ok:
            self._failures[step.action.vm] = answer.error
        self.start()

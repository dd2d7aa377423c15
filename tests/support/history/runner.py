"""Draws the commands of a history, has a backend carry them out, and compares the result with the model."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable, Sequence
from itertools import permutations
from random import Random
from typing import Any, NoReturn, Protocol

from lucos.api import requests
from lucos.api.answers import DrainReport
from lucos.model import Event
from lucos.model.events import EventKind
from support.history.draws import Answer, Command, Done, Draw, NotNow, Operation
from support.history.model import COMPARED, RUNNING, State
from support.history.operations import DRAWS
from support.history.refusals import Refusal, known_fault
from support.history.scale import Scale

STEPS = 12
ANY_STEPS = (DRAWS,) * STEPS
OVERLAP_SHARE, CARELESS_SHARE = 0.25, 0.08


class Backend(Protocol):
    """A cluster with the image `mini`, a LAN and a backup target. It checks the guests' flushed blocks."""

    scale: Scale
    counts: Counter[str]
    unsupported: Collection[str]

    @property
    def healthy(self) -> bool:
        """Whether no fault has been injected."""

    def between_steps(self) -> bool:
        """Let guests write, time pass and faults happen. Returns False if the history has lasted enough."""

    def ask(self, request: requests.Request[Any]) -> Any: ...

    def perform(self, commands: Sequence[Command], delay_s: float) -> list[Answer]:
        """A second command starts `delay_s` after the first, or when that has ended."""

    def observe(self) -> tuple[State, Iterable[Event]]:
        """The state, and the events since the last call."""

    def fail(self, law: int | str, text: str) -> NoReturn: ...


def _apply(model: State, command: Command, answer: Answer) -> None:
    """A refused command changes nothing. But a stuck drain stays, and some commands act on each VM alone."""
    if answer.ok or isinstance(answer.result, DrainReport):
        command.effect(model)
    elif isinstance(command.request, requests.Pause | requests.Resume | requests.Reboot) and answer.result:
        refused = {it.vm: model.vms[it.vm] for it in answer.result if not it.ok and it.vm in model.vms}
        command.effect(model)
        model.vms |= refused


class History:
    draw_class, draws = Draw, DRAWS

    def __init__(self, seed: int, backend: Backend) -> None:
        self._backend = backend
        self._draw = self.draw_class(Random(f"{seed}/draws"), backend.scale, backend.ask)
        # Each history stresses a few operations, so that rare pairs meet.
        self._weights = {
            operation: weight * Random(f"{seed}/{operation.__name__}").choice((0.5, 1, 1, 4))
            for operation, (_, weight) in self.draws.items()
            if operation.__name__ not in backend.unsupported
        }
        self._rebalancing: set[str] = set()
        self._just_rebalanced: set[str] = set()

    def run(self, steps: Sequence[Collection[Operation]] = ANY_STEPS) -> None:
        """Each step draws among its operations."""
        self._draw.state = self._backend.observe()[0]
        for operations in steps:
            if not self._backend.between_steps():
                return
            self._compare([])
            self._step(operations)

    def _step(self, operations: Collection[Operation]) -> None:
        draw, backend = self._draw, self._backend
        draw.careless, draw.running = draw.chance(CARELESS_SHARE), None
        commands, before = [self._command(operations)], draw.state
        if draw.chance(OVERLAP_SHARE) and not commands[0].host:
            draw.running = commands[0]
            commands.append(self._command(operations))
            backend.counts["overlaps"] += 1
        delay_s = draw.random.random() * draw.pick((0.01, 1.0, backend.scale.transfer_s))
        answers = [*zip(commands, backend.perform(commands, delay_s), strict=True)]
        for command, answer in answers:
            backend.counts[f"{command.request.op} {'done' if answer.ok else 'refused'}"] += 1
            if answer.ok:
                draw.past.append(Done(command.request, answer.result, None if draw.running else before))
            elif backend.healthy:
                self._check_refusal(command, answer.error)
        self._compare(answers)
        match answers:
            case [(Command(requests.Drain(node=host, wait=True)), Answer(error=""))] if backend.healthy:
                if left := [name for name, vm in draw.state.vms.items() if vm[:2] == (RUNNING, host)]:
                    backend.fail("the model", f"the drain has left {left} on {host}")

    def _command(self, operations: Collection[Operation]) -> Command:
        # A set of classes has another order in each process, so its order must not decide the draw.
        draw, weights = self._draw, {it: each for it, each in self._weights.items() if it in operations}
        draw.number += 1
        if requests.Run in weights and not draw.state.vms:
            weights[requests.Run] *= 50
        while weights:
            (operation,) = draw.random.choices([*weights], [*weights.values()])
            try:
                return self._drawn(operation)
            except NotNow:
                del weights[operation]
        return self._drawn(requests.Ps)

    def _drawn(self, operation: Operation) -> Command:
        return self.draws[operation][0](self._draw)

    def _check_refusal(self, command: Command, error: str) -> None:
        allowed = Refusal if self._draw.careless or self._draw.running else command.refusals
        if self._draw.running and (known := known_fault(f"{command.request.op}: {error}")):
            self._backend.counts[f"known fault: {known}"] += 1
            self._draw.state.unknown = {*COMPARED}
        elif not any(refusal.explains(error) for refusal in allowed):
            self._backend.fail("the list of refusals", f"{command.request.op}: {error}")

    def _compare(self, answers: Sequence[tuple[Command, Answer]]) -> None:
        """The state must be that after the successful commands, in some order."""
        before, (actual, events) = self._draw.state, self._backend.observe()
        self._draw.state, moved = actual, self._moved_by_cluster(events)
        if not self._backend.healthy:
            return
        findings = []
        for order in permutations(answers):
            model = before.copy()
            for command, answer in order:
                _apply(model, command, answer)
            model.may_move(moved)
            findings.append(model.differences(actual))
        if all(findings):
            names = " and ".join(
                it.request.op + ("" if answer.ok else " (refused)") for it, answer in answers
            )
            self._backend.fail(
                "the model", f"after {names or 'a pause'}, {'; '.join(min(findings, key=len))}"
            )

    def _moved_by_cluster(self, events: Iterable[Event]) -> set[str]:
        """The VMs that were in a migration that no user asked for.

        The events are read after the state, so only the next state may show the end of a migration.
        """
        moved, self._just_rebalanced = self._rebalancing | self._just_rebalanced, set()
        for event in events:
            if event.kind == EventKind.MIGRATION_START and event.data["reason"] != "asked to migrate":
                self._backend.counts["migrations by the cluster"] += 1
                self._rebalancing.add(event.subject)
                moved.add(event.subject)
            elif event.kind in (EventKind.MIGRATION_END, EventKind.MIGRATION_FAILED):
                self._just_rebalanced |= self._rebalancing & {event.subject}
                self._rebalancing.discard(event.subject)
        return moved

"""Runs scheduled backups. For each target, the host that holds its lease runs them.

All state is in the registry, so any other host that reaches the target can take over. The runner also serves
requests for hosts that cannot reach the target.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Coroutine, Iterator
from contextlib import contextmanager
from dataclasses import replace
from math import inf
from typing import Any

import msgspec

from lucos.access import dispatch
from lucos.actors import address, node_of
from lucos.api import requests
from lucos.api.backups import OF_CLUSTER
from lucos.backups.control.health import overview
from lucos.backups.control.messages import BACKUPS, AbortBackups, AskBackups, BackupsTold, ProbeTarget
from lucos.backups.control.service import hand_over
from lucos.backups.control.targets import find_repository, in_repository, note, probe
from lucos.backups.operations.boot_test import discard_test
from lucos.backups.operations.relay import RELAYED, UNDER_WAY_S
from lucos.backups.operations.run import SCHEDULER
from lucos.backups.operations.snapshots import forget_abandoned
from lucos.backups.operations.upkeep import prune_by_schedules, scrub_target
from lucos.common.clock import now_s, unix_s
from lucos.common.errors import LucError, Refused
from lucos.common.jsonlines import defect
from lucos.control import backup_targets as registry
from lucos.control.calls import Handlers, sending_as, serve
from lucos.control.components import AgentComponents
from lucos.control.context import Context, drop_event
from lucos.control.controller import Controller
from lucos.control.event_log import EVENTS, EventsPushed
from lucos.control.journal import Run
from lucos.control.queries.trackers import without_witness
from lucos.environments.backups.records import PRUNE, SCRUB, TESTS, State, TargetRecord
from lucos.environments.backups.schedules import Duty, due
from lucos.model import Event
from lucos.model.events import EventKind
from lucos.registry.client import delete
from lucos.registry.lease import Lease

POLL_S = 10.0
LEASE_S = 45.0
AT_ONCE, LONG_S, AT_ONCE_MAX = 2, 300.0, 8
"""Concurrent VE backups per target. After `LONG_S`, a backup counts only towards `AT_ONCE_MAX`."""
SESSIONS_S = 3600.0
"""How often a host clears the repository sessions of its dead processes, which block other hosts' prunes."""
SEALS_S = 120.0
"""How often one host looks for the seals of interrupted backups."""
_BESIDE = (PRUNE, SCRUB, OF_CLUSTER)

log = logging.getLogger("lucos.agent")


class BackupRunner(Controller):
    name = "backup-schedules"
    period_s = initial_delay_s = POLL_S

    def __init__(self, agent: AgentComponents) -> None:
        super().__init__()
        self._agent = agent
        self._context = Context(agent, SCHEDULER, drop_event)
        self._tasks: dict[tuple[str, str], asyncio.Task[None]] = {}  # by target and VE, or by kind and id
        self._began_s: dict[tuple[str, str], float] = {}
        self._had_targets = False
        self._defect: Exception | None = None
        self._tidied_s: dict[str, float] = {}
        self._swept_s = -inf
        self._relays: dict[str, asyncio.Task[object]] = {}
        handlers: Handlers = {ProbeTarget: self._probe, AskBackups: self._relayed, AbortBackups: self._abort}
        self.receive = serve(
            sending_as(agent, BACKUPS),
            handlers,
            self.spawn,
            dict.fromkeys((ProbeTarget, AskBackups), UNDER_WAY_S),
        )

    @property
    def enabled(self) -> bool:
        return not self._agent.config.agent.witness

    def _begin(self, key: tuple[str, str], work: Coroutine[Any, Any, None]) -> None:
        if key in self._tasks:
            work.close()
            return
        self._tasks[key] = self.spawn(self._guard(work))
        self._began_s[key] = now_s()
        self._tasks[key].add_done_callback(lambda _: (self._tasks.pop(key), self._began_s.pop(key)))

    async def _guard(self, work: Coroutine[Any, Any, None]) -> None:
        try:
            await work
        except LucError as error:  # already recorded, or retried in the next round
            log.debug("backups: %s", error.message)
        except Exception as error:
            log.exception("backups")
            self._defect = error  # the next step raises it to the supervisor

    # --- schedules --------------------------------------------------------------------------------------

    async def step(self) -> None:
        targets = await registry.targets(self._agent)
        if targets or self._had_targets:
            self._begin(("+keys", ""), self._hand_over(targets))
        for known in targets:
            # One task per target: a hung share must not block the others.
            self._begin(("+look", known.record.name), self._poll(known))
            self._begin(("+sessions", known.record.name), self._end_dead_sessions(known.record))
        first = min(without_witness(self._agent, self._agent.present()), default="")
        if first == self._agent.node and now_s() > self._swept_s + (SEALS_S if targets else SESSIONS_S):
            self._swept_s = now_s()
            self._begin(("+seals", ""), forget_abandoned(self._context))
        error, self._defect = self._defect, None
        if error:
            raise error

    async def _end_dead_sessions(self, target: TargetRecord) -> None:
        if now_s() > self._tidied_s.get(target.name, -inf) + SESSIONS_S:
            self._tidied_s[target.name] = now_s()
            await in_repository(target.access, lambda it: it.sessions.open())

    async def _hand_over(self, targets: list[registry.Known]) -> None:
        await hand_over(self._agent, [each.record.access for each in targets])
        self._had_targets = bool(targets)

    async def _poll(self, known: registry.Known) -> None:
        agent, name = self._agent, known.record.name
        if not await self._is_runner(known):
            return
        seen = await overview(agent)
        waiting = [
            duty for duty in due(seen.duties, name, unix_s()) if (name, duty.state.name) not in self._tasks
        ]
        if waiting:  # probe even if all slots are taken: the running backups may be hung
            try:
                await probe(known.record.access)
            except LucError as error:
                note(agent, EventKind.BACKUP_FAILED, name, f"{error.message}; another host may take over")
                await Lease(known.record.key, agent.node, LEASE_S).release(agent)
                return
        of_ves = [duty for duty in waiting if duty.state.name not in _BESIDE]
        for duty in (
            *(duty for duty in waiting if duty.state.name in _BESIDE),
            *of_ves[: self._free_slots(name)],
        ):
            self._begin((name, duty.state.name), self._do(duty))
        await self._tidy(name, seen.gone)

    def _free_slots(self, target: str) -> int:
        began_s = [at_s for (to, ve), at_s in self._began_s.items() if to == target and ve not in _BESIDE]
        recent = sum(now_s() < at_s + LONG_S for at_s in began_s)
        return max(min(AT_ONCE - recent, AT_ONCE_MAX - len(began_s)), 0)

    async def _is_runner(self, known: registry.Known) -> bool:
        agent = self._agent
        if known.runner not in ("", agent.node):
            return False
        if not known.runner:
            await probe(known.record.access)
        return (await Lease(known.record.key, agent.node, LEASE_S).acquire(agent)).ok

    async def _do(self, duty: Duty) -> None:
        """Run a due task as a journaled operation, which users can see and cancel."""
        name, target = duty.state.name, duty.state.target
        upkeep: dict[str, requests.Request[Any]] = {
            PRUNE: requests.PruneBackups(target),
            SCRUB: requests.VerifyBackups(target=target),
        }
        request = upkeep.get(name) or requests.RunBackup(name, target)

        async def work(run: Run) -> object:
            async def tell(event: Event) -> None:
                run.tell(event)

            context = replace(self._context, id=run.row.id, emit=tell, cancellation=run.cancellation)
            if name == SCRUB:
                return await scrub_target(context, duty.state)
            return await (
                prune_by_schedules(context, target) if name == PRUNE else dispatch.answer(context, request)
            )

        journal = self._agent.journal
        run = await journal.start(SCHEDULER.name, request, "", work, keeps_result=True, interruptible=False)
        assert isinstance(run, Run)  # it has no key
        await run.result()
        if name not in _BESIDE:
            self.wake()

    async def _tidy(self, target: str, gone: list[State]) -> None:
        """Delete the states of deleted VEs, and the test VEs left by an interrupted `verify --boot`."""
        for state in gone:
            if state.target == target:
                await delete(self._agent, state.key)
        for record in await TESTS.records(self._agent):
            if not record.holder:
                name = TESTS.name(record.key)
                self._begin(("+test", name), discard_test(self._context, name))

    # --- for other hosts --------------------------------------------------------------------------------

    async def _relayed(self, message: AskBackups, sender: str) -> BackupsTold | None:
        if message.id in self._relays:
            return None
        warnings: list[Event] = []
        self._relays[message.id] = asyncio.create_task(self._carry_out(message, sender, warnings))
        try:
            with _defects_as_errors():
                result = msgspec.json.encode(await self._relays[message.id])
        finally:
            del self._relays[message.id]
        return BackupsTold(message.call_id, result, warnings=tuple(warnings))

    async def _abort(self, message: AbortBackups, _sender: str) -> None:
        """A coroutine, so that it cannot overtake the start of `_relayed`."""
        if task := self._relays.get(message.id):
            task.cancel()

    async def _carry_out(self, message: AskBackups, asker: str, warnings: list[Event]) -> object:
        async def emit(event: Event) -> None:
            if event.kind == EventKind.WARNING:  # the requesting host subscribes to other events itself
                warnings.append(event)
            elif event.is_wait and event.node == self._agent.node != node_of(asker):  # no log has these
                self._agent.runtime.deliver(address(node_of(asker), EVENTS), EventsPushed((event,)), BACKUPS)

        op, _, owner = message.op.partition("@")
        if (kind := requests.REQUESTS.get(op)) not in RELAYED:
            raise Refused(f"{self._agent.node} carries out no {message.op} for other hosts")
        assert kind is not None
        context = Context(self._agent, replace(SCHEDULER, name=message.user, acts_for=owner), emit)
        return await dispatch.answer(context, msgspec.json.decode(message.request, type=kind))

    async def _probe(self, message: ProbeTarget, _sender: str) -> BackupsTold:
        with _defects_as_errors():
            await probe((await find_repository(self._agent, message.target)).record.access)
            await self._hand_over(await registry.targets(self._agent))
        return BackupsTold(message.call_id)


@contextmanager
def _defects_as_errors() -> Iterator[None]:
    try:
        yield
    except LucError:
        raise
    except Exception as error:
        log.exception("backups")
        raise defect(error) from error

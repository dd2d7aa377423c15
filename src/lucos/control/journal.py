"""Runs the operations that have ids, and keeps a record of each in the registry.

Only the host that runs an operation writes its record: at its start and at its end. While the record says
`running`, a reader asks that host. If the host does not answer, or has no such operation, the state is
`unknown`. No clock decides it.
"""

from __future__ import annotations

import asyncio
import logging
import secrets
import time
from collections.abc import Callable, Coroutine
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from hashlib import sha256
from typing import Any

import msgspec
from msgspec.structs import replace

from lucos.actors import Answer, Ask, address
from lucos.api.answers import DrainReport, OperationRow, OperationState
from lucos.api.requests import Request
from lucos.common.clock import rng
from lucos.common.errors import (
    InputError,
    LucError,
    OperationFailed,
    Refused,
    RegistryFailed,
    UnknownObject,
    Unreachable,
)
from lucos.common.jsonlines import Failure, defect
from lucos.common.tasks import cancel_and_wait
from lucos.compat.message_texts import is_keepalive
from lucos.control.agent import AgentContext
from lucos.control.calls import explained, sending_as, serve, try_call
from lucos.model import Event, Outcome
from lucos.registry.client import ask, overwrite, put
from lucos.registry.encoding import write
from lucos.registry.table import Table

JOURNAL = "journal"
KEPT_MAX = 500
"""Approximate number of records retained, separately for operations with and without an idempotency key."""
PRUNE_EVERY = 32
RUNS_MAX = 256
RESULT_BYTES_MAX = 16 * 1024
TEXT_MAX = 2000
ASK_S = 3.0
RETRY_S = 2.0
# Maximum time that a reply waits for the record's write, so that replies also work without the registry.
RECORD_WAIT_S = 1.0

log = logging.getLogger("lucos.api")


class AskOperation(Ask["OperationTold"], frozen=True):
    """Query an operation's state on its host. A non-empty `cancel` reason cancels the operation first."""

    id: str
    cancel: str = ""


class OperationTold(Answer, frozen=True):
    """`row` is an `OperationRow` as JSON. It is empty if the agent does not have the operation."""

    row: bytes


class _Stored(msgspec.Struct, frozen=True):
    """An operation's registry record. Of a keyed request only the `digest` is stored: it may have secrets."""

    row: OperationRow
    digest: str = ""


OPERATION_RECORDS = Table("operation/", _Stored)


@dataclass
class Cancellation:
    """The cancellation state of an operation.

    `why`: the reason, once cancelled. `begun`: a command was sent to the hosts. `abortable`: the handler can
    abort that command, and does so when `abort` is set (Ctrl-C does not set it). `outcome`: the result of the
    abort.
    """

    interruptible: bool = True
    why: str = ""
    begun: bool = False
    abortable: bool = False
    abort: asyncio.Event = field(default_factory=asyncio.Event)
    outcome: str = ""
    asked: asyncio.Event = field(default_factory=asyncio.Event)  # set with `why`

    @property
    def ordered(self) -> bool:
        """Whether the handler must keep running, to collect the result of a command already sent."""
        return self.begun and not self.interruptible


@dataclass
class Run:
    """An operation on this agent. `work` yields the full result; `row` is the public summary."""

    row: OperationRow
    digest: str
    cancellation: Cancellation
    work: asyncio.Task[Any] = field(init=False)
    recording: asyncio.Task[None] = field(init=False)
    version: int = 0
    raised: LucError | None = None

    def tell(self, progress: Event) -> None:
        if not (self.row.ended_s or (self.row.progress and is_keepalive(progress))):
            self.row = replace(self.row, progress=progress)

    def cancel(self, why: str) -> None:
        if self.work.done() or self.cancellation.why:
            return
        self.cancellation.why = why
        self.cancellation.asked.set()
        if self.cancellation.ordered:
            self.row = replace(self.row, note=f"{why}; the hosts finish what they have begun")
        else:
            self.work.cancel()

    def abort(self, why: str) -> None:
        """Like `cancel`, but also abort work already started on the hosts, if possible."""
        if self.work.done() or not self.cancellation.abortable:
            self.cancel(why)
            return
        self.cancellation.why = why
        self.cancellation.asked.set()
        self.cancellation.abort.set()
        self.row = replace(self.row, note=f"{why}; a migration that cannot be aborted runs to completion")

    async def result(self) -> Any:
        """Wait for the handler's result or exception. Cancelling the wait does not cancel the operation."""
        await asyncio.wait([self.work])
        await asyncio.wait([self.recording], timeout=RECORD_WAIT_S)
        if self.raised:
            raise self.raised
        return self.work.result()


def no_operation(name: str) -> UnknownObject:
    return UnknownObject(f"there is no operation {name!r}", hint="luc operation ls lists those that are kept")


class Journal:
    def __init__(self, agent: AgentContext) -> None:
        self._agent = agent
        self._runs: dict[str, Run] = {}
        self._pruning: set[asyncio.Task[None]] = set()
        self._claiming = asyncio.Lock()
        self._claimed: OperationRow | None = None
        # Key claims whose write got no reply. They started nothing, but the registry may have their records.
        self._void: dict[str, OperationRow] = {}
        self._freeing: set[asyncio.Task[None]] = set()
        # One write at a time, so that a hung registry leaves connections free for the host's lease renewals.
        self._writing = asyncio.Lock()
        self.receive = serve(sending_as(agent, JOURNAL), {AskOperation: self._answer})

    # --- running ----------------------------------------------------------------------------------------

    async def start(
        self,
        caller: str,
        request: Request[Any],
        key: str,
        work: Callable[[Run], Coroutine[Any, Any, Any]],
        *,
        keeps_result: bool,
        interruptible: bool,
        owner: str = "",
    ) -> Run | str:
        """Start `work`. If the caller has used the `key` before, return the id of that operation instead.

        Without a key, the operation does not wait for the registry.
        """
        self._make_space()
        name = _digest(caller, key)[:12] if key else secrets.token_hex(6)
        subject = request.subject[:200] + (" (dry run)" if getattr(request, "dry_run", False) else "")
        row = OperationRow(name, request.op, subject, caller, self._agent.node, time.time())
        row = row if owner in ("", caller) else replace(row, owner=owner)
        digest = _digest(request.op, request.args) if key else ""
        run = Run(row, digest, Cancellation(interruptible))
        if key and not await self._claim(run):
            return name
        self._runs[name] = run
        run.work = asyncio.create_task(work(run))
        run.work.add_done_callback(partial(_note_end, run, keeps_result))
        run.recording = asyncio.create_task(self._keep(run))
        return run

    async def close(self) -> None:
        """Cancel all handlers, and try to record their end."""
        runs = list(self._runs.values())
        for run in runs:
            run.cancellation.why = ""
            run.work.cancel()
        if runs:
            await asyncio.wait([run.recording for run in runs], timeout=RECORD_WAIT_S)
        tasks = [
            *self._pruning,
            *self._freeing,
            *(task for run in runs for task in (run.work, run.recording)),
        ]
        await cancel_and_wait(*tasks)

    def _make_space(self) -> None:
        if len(self._runs) < RUNS_MAX:
            return
        unrecorded = next((run for run in self._runs.values() if run.row.ended_s), None)
        if unrecorded is None:
            hint = "luc operation ls lists them; ask another host meanwhile"
            raise Refused(f"{self._agent.node} already runs {RUNS_MAX} operations", hint=hint)
        unrecorded.recording.cancel()
        del self._runs[unrecorded.row.id]

    async def _claim(self, run: Run) -> bool:
        """Write the first record of an operation with a key. Returns False if another has that key."""
        name = run.row.id
        async with self._claiming:
            if name in self._runs:
                digest = self._runs[name].digest
            else:
                self._claimed = run.row  # other hosts may ask as soon as the record is there
                try:
                    await self._free(name)
                    reply = await ask(
                        self._agent, write(OPERATION_RECORDS.key(name), _Stored(run.row, run.digest), 0)
                    )
                except Unreachable as error:
                    self._free_later(run.row)
                    hint = "a key needs the registry; send the request again later, with the same key"
                    raise Unreachable(f"nothing was started: {error.message}", hint=hint) from None
                finally:
                    self._claimed = None
                if reply.ok:
                    run.version = reply.records[0].version
                    return True
                digest = OPERATION_RECORDS.value(reply.records[0]).digest
        if digest != run.digest:
            raise InputError(
                "this key was used for another request", hint=f"luc operation show {name} shows it"
            )
        return False

    def _free_later(self, row: OperationRow) -> None:
        if len(self._void) < RUNS_MAX:
            self._void.setdefault(row.id, row)
        if all(task.done() for task in self._freeing):
            self._freeing = {asyncio.create_task(self._free_all())}

    async def _free_all(self) -> None:
        while self._void:
            await asyncio.sleep(RETRY_S)
            with suppress(Unreachable):
                for name in list(self._void):
                    async with self._claiming:
                        await self._free(name)

    async def _free(self, name: str) -> None:
        """Delete the record of an unconfirmed claim. Otherwise its key would report `unknown` forever."""
        if name not in self._void:
            return
        record = await OPERATION_RECORDS.record(self._agent, name)
        if record and OPERATION_RECORDS.value(record).row == self._void[name]:
            await put(self._agent, record.key, None, record.version)
        del self._void[name]

    async def _keep(self, run: Run) -> None:
        if not run.version:
            await self._record(run)
        await asyncio.wait([run.work])
        await self._record(run)
        del self._runs[run.row.id]
        # Prune at random, since no host knows how many operations the others have run.
        if rng().randrange(PRUNE_EVERY) == 0 and not self._pruning:
            self._pruning.add(task := asyncio.create_task(self._prune()))
            task.add_done_callback(self._pruning.discard)

    async def _record(self, run: Run) -> None:
        """Write the operation's current row to the registry. Retries until it succeeds."""
        while True:
            async with self._writing:
                stored = _Stored(replace(run.row, progress=None), run.digest)
                try:
                    key = OPERATION_RECORDS.key(run.row.id)
                    run.version = await overwrite(self._agent, key, stored, run.version)
                    return
                except Unreachable:
                    await asyncio.sleep(RETRY_S)

    async def _prune(self) -> None:
        with suppress(Unreachable):  # a later operation prunes again
            await self._delete_oldest()

    async def _delete_oldest(self) -> None:
        """Delete the oldest records beyond `KEPT_MAX`, except those of running operations."""
        records = await OPERATION_RECORDS.records(self._agent)
        found = sorted(
            ((OPERATION_RECORDS.value(r), r) for r in records), key=lambda pair: pair[0].row.started_s
        )
        for keyed in (False, True):
            for stored, record in [pair for pair in found if bool(pair[0].digest) is keyed][:-KEPT_MAX]:
                if (await self._now(stored.row)).state is not OperationState.RUNNING:
                    await put(self._agent, record.key, None, record.version)

    # --- queries ----------------------------------------------------------------------------------------

    def _answer(self, request: AskOperation, _sender: str) -> OperationTold:
        row = self._here(request.id, request.cancel)
        return OperationTold(request.call_id, msgspec.json.encode(row) if row else b"")

    async def rows(self) -> list[OperationRow]:
        """All operations, the newest last."""
        found = {row.id: row for row in await self._read("")}
        found |= {name: run.row for name, run in self._runs.items()}
        return sorted(await asyncio.gather(*map(self._now, found.values())), key=lambda row: row.started_s)

    async def find(self, name: str, cancel: str = "") -> OperationRow:
        """An operation's current state. A non-empty `cancel` reason cancels the operation first."""
        if here := self._here(name, cancel):
            return here
        for row in await self._read(name):
            if row.id == name:
                return await self._now(row, cancel)
        raise no_operation(name)

    def _here(self, name: str, cancel: str) -> OperationRow | None:
        if name not in self._runs:
            return self._claimed if self._claimed and self._claimed.id == name else None
        if cancel:
            self._runs[name].abort(cancel)
        return self._runs[name].row

    async def _now(self, row: OperationRow, cancel: str = "") -> OperationRow:
        """Refresh a stored row that says `running`, by asking the operation's host."""
        agent = self._agent
        if row.state is not OperationState.RUNNING:
            return row
        if here := self._here(row.id, cancel):
            return here
        if row.node != agent.node:
            silent = _unknown(row, f"{row.node} does not answer")
            if agent.whole and row.node not in agent.present():
                return silent
            question = partial(AskOperation, id=row.id, cancel=cancel)
            if not (answer := await try_call(agent, address(row.node, JOURNAL), question, ASK_S)):
                return silent
            if answer.row:
                return msgspec.json.decode(answer.row, type=OperationRow)
        # It may have ended since the record was read.
        ended = (each for each in await self._read(row.id) if each.ended_s)
        return next(ended, _unknown(row, f"the agent of {row.node} has no result of it, as after a crash"))

    async def _read(self, name: str) -> list[OperationRow]:
        try:
            records = await OPERATION_RECORDS.records(self._agent, name)
        except Unreachable as error:
            raise await explained(self._agent, RegistryFailed(error.message)) from None
        return [OPERATION_RECORDS.value(record).row for record in records]


def _digest(*values: object) -> str:
    return sha256(msgspec.json.encode(values, order="deterministic")).hexdigest()


def _unknown(row: OperationRow, why: str) -> OperationRow:
    hint = "luc events and luc ps -a show what was done"
    error = Unreachable(f"the result of operation {row.id} is unknown: {why}", hint=hint)
    return replace(row, state=OperationState.UNKNOWN, error=Failure.of(error))


def _note_end(run: Run, keeps_result: bool, work: asyncio.Task[Any]) -> None:
    note = run.cancellation.outcome if run.cancellation.abort.is_set() else run.cancellation.why
    row = replace(run.row, ended_s=time.time(), progress=None, note=note)
    state = OperationState.FAILED
    error: LucError | None
    if work.cancelled() and not run.cancellation.why:
        run.row = _unknown(row, f"the agent of {row.node} was stopped")
        run.raised = run.row.error.error() if run.row.error else None
        return
    if work.cancelled():
        hint = "completed steps are not rolled back; luc events shows them"
        why = "; ".join(filter(None, (run.cancellation.why, run.cancellation.outcome)))
        error = run.raised = OperationFailed(f"{row.op} has ended early: {why}", hint=hint)
        state, row = OperationState.CANCELLED, replace(row, note="")
    elif raised := work.exception():
        error = run.raised = raised if isinstance(raised, LucError) else defect(raised)
        if error is not raised:
            log.error("request failed", exc_info=raised)
        if isinstance(error, Unreachable) and run.cancellation.begun:
            state = OperationState.UNKNOWN  # the hosts may have continued
    else:
        error, result = _trouble(work.result()), msgspec.json.encode(work.result())
        state = OperationState.FAILED if error else OperationState.DONE
        if keeps_result and len(result) <= RESULT_BYTES_MAX:
            row = replace(row, result=msgspec.json.decode(result), has_result=True)
    answer = error and Failure(error.kind, error.message[:TEXT_MAX], error.hint[:TEXT_MAX])
    run.row = replace(row, state=state, error=answer)


def _trouble(result: object) -> LucError | None:
    """An error that summarises the failed VMs in a result, or None."""
    if isinstance(result, DrainReport):
        failed = result.stuck
    else:
        each = result if isinstance(result, list) else getattr(result, "outcomes", [result])
        failed = {one.vm: one.error for one in each if isinstance(one, Outcome) and not one.ok}
    for vm, why in failed.items():
        more = f" and {len(failed) - 1} more" if len(failed) > 1 else ""
        return OperationFailed(f"failed for {vm}{more}: {why}", hint=f"luc events and luc info {vm} say more")
    return None

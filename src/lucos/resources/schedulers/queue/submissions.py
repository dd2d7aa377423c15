"""Submits, lists and cancels vjobs. Any host does this directly in the registry."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from functools import partial

from msgspec.structs import replace

from lucos.actors import Calls, World, address
from lucos.actors.attribution import on_behalf
from lucos.actors.ports import SWITCHED_OFF, DomainChanged
from lucos.common.errors import (
    AlreadyExists,
    ErrorKind,
    InputError,
    LucError,
    Refused,
    RegistryFailed,
    UnknownObject,
)
from lucos.common.plain import counted
from lucos.model import Vjob, VjobRow
from lucos.model.events import EventKind
from lucos.model.ve.vjob import Exit, meant_by
from lucos.resources.messages import SCHEDULER
from lucos.resources.schedulers.queue.records import (
    HEAD,
    HISTORY_MAX,
    VJOBS,
    QueueRecords,
    forget,
    history,
    read,
)
from lucos.resources.schedulers.queue.vjob import (
    AskQueueClock,
    CancelVjob,
    ForgetVjob,
    Head,
    ListVjobs,
    PrioritizeVjob,
    QueueChanged,
    Queued,
    SubmitVjob,
    VjobRecord,
)

CLOCK_TIMEOUT_S = 1.0
REPORT_TRIES, REPORT_PAUSE_S = 300, 1.0
Request = SubmitVjob | CancelVjob | PrioritizeVjob | ForgetVjob | ListVjobs


class Desk:
    """Answers requests on one host. The leader reads the changes in its next round."""

    def __init__(self, world: World, calls: Calls) -> None:
        self._world = world
        self._calls = calls

    async def answer(self, request: Request, sender: str) -> None:
        try:
            queue = await read(self._calls)
            answer = Queued(request.call_id, tuple(await self._rows(request, queue)))
            if not isinstance(request, ListVjobs):
                self._wake(queue.leader)
        except LucError as error:
            answer = Queued.of_error(request.call_id, error)
        self._world.send(sender, answer)

    async def _rows(self, request: Request, queue: QueueRecords) -> list[VjobRow]:
        now_s = queue.now_s
        if queue.leader:
            clock = await self._calls.reply(address(queue.leader, SCHEDULER), AskQueueClock, CLOCK_TIMEOUT_S)
            now_s = max(now_s, clock.now_s if clock else 0.0)
        rows = [record.row(queue.head, now_s) for record in queue.vjobs.values()]
        match request:
            case SubmitVjob():
                return await self._submit(request, queue, now_s)
            case CancelVjob(name=name, by=by):
                rows = await self._change(name, rows, partial(replace, cancelled=True))
                on_behalf(self._world, by).emit(EventKind.VJOB_CANCELLED, name, "taken out of the queue")
                return [replace(row, state="cancelled", why="") for row in rows]
            case PrioritizeVjob(name=name, priority=new, by=by):
                rows = await self._change(
                    name, rows, lambda r: replace(r, vjob=replace(r.vjob, priority=new))
                )
                on_behalf(self._world, by).emit(
                    EventKind.VJOB_PRIORITY, name, f"priority {new}", priority=new
                )
                return [replace(row, priority=new, why="") for row in rows]
            case ForgetVjob(name=name):
                rows = meant_by(name, await history(self._calls, now_s))
                _check_unneeded(rows, queue)
                for row in rows:
                    await forget(self._calls, row)
                return rows
            case ListVjobs():
                ended = await history(self._calls, now_s) if request.ended else []
                # An ending vjob is briefly in both history and queue. Show the queue's row: its name is
                # taken.
                return sorted({r.number: r for r in (*ended, *rows)}.values(), key=lambda r: r.number)

    async def _submit(self, request: SubmitVjob, queue: QueueRecords, now_s: float) -> list[VjobRow]:
        """Reserve ranks first, then write the vjobs. A failure in between leaves a harmless gap."""
        vjobs = (request.vjob, *request.more)
        needs_history = any(vjob.after or vjob.command for vjob in vjobs)
        ended = await history(self._calls, now_s) if needs_history else []
        _check_all(vjobs, [record.vjob for record in queue.vjobs.values()], ended)

        def numbered(head: Head | None) -> Head:
            head = head or Head()
            return replace(head, submitted=head.submitted + len(vjobs))

        head = await HEAD.update(self._calls, "", numbered)
        assert head is not None
        ranked = enumerate(vjobs, head.submitted - len(vjobs) + 1)
        limited = {vjob.name for vjob in vjobs if request.limited and any(vm.devices for vm in vjob.vms)}
        new = {
            vjob.name: VjobRecord(vjob, rank, now_s, changed_s=now_s, limited=vjob.name in limited)
            for rank, vjob in ranked
        }
        rows = [record.row(Head(), now_s) for record in new.values()]
        try:
            await queue.write(new)
        except RegistryFailed as error:
            with suppress(RegistryFailed):
                await self._amend(rows, partial(replace, cancelled=True))
            raise RegistryFailed(error.message, hint="luc job ls shows whether any job got in") from None
        for vjob in vjobs:
            on_behalf(self._world, request.by).emit(
                EventKind.VJOB_SUBMITTED, vjob.name, counted(len(vjob.vms), "VM"), priority=vjob.priority
            )
        return rows

    async def _change(
        self, name: str, rows: list[VjobRow], change: Callable[[VjobRecord], VjobRecord]
    ) -> list[VjobRow]:
        if not (rows := meant_by(name, rows)):
            hint = "luc job ls lists the jobs"
            raise UnknownObject(f"no vjob called {name} is in the queue", hint=hint)
        await self._amend(rows, change)
        return rows

    async def _amend(self, rows: Iterable[VjobRow], change: Callable[[VjobRecord], VjobRecord]) -> None:
        def changed(rank: int, record: VjobRecord | None) -> VjobRecord | None:
            return change(record) if record and record.rank == rank else record

        for row in rows:
            await VJOBS.update(self._calls, row.name, partial(changed, row.number))

    async def report(self, event: DomainChanged) -> None:
        """Record how a vjob's VM on this host ended, which only its host knows."""
        vm, stopped = event.vm, event.change == "stopped"
        if not (stopped or event.change == "crashed" or event.cause is ErrorKind.KERNEL_PANIC):
            return

        def mark(record: VjobRecord | None) -> VjobRecord:
            if not record or record.ending or vm in record.exits or record.places.get(vm) != self._world.node:
                raise UnknownObject(vm)
            if event.detail in (SWITCHED_OFF, "finished"):
                early = Exit(error="it shut down before its command ended")
                return replace(record, exits={**record.exits, vm: early}) if record.vjob.command else record
            if stopped:
                return replace(record, failed=True, cause=f"{vm} was killed")
            return replace(record, crashed=True, cause=f"{vm} crashed: {event.detail or 'its process died'}")

        for _ in range(REPORT_TRIES):
            try:
                await VJOBS.update(self._calls, vm.partition(".")[0], mark)
                self._wake(QueueRecords(self._calls, await HEAD.records(self._calls)).leader)
                return
            except UnknownObject:
                return
            except RegistryFailed:
                await self._calls.pause(REPORT_PAUSE_S)

    def _wake(self, leader: str) -> None:
        if leader:
            self._world.send(address(leader, SCHEDULER), QueueChanged())


def _check_unneeded(rows: Sequence[VjobRow], queue: QueueRecords) -> None:
    for name, record in queue.vjobs.items():
        if not record.released and any(meant_by(before, rows) for before in record.vjob.after):
            raise Refused(f"{name} still waits for it", hint=f"wait, or luc job cancel {name}")


def _check_all(vjobs: Sequence[Vjob], queued: Sequence[Vjob], ended: Sequence[VjobRow]) -> None:
    kept = sum(bool(job.key) for jobs in (queued, vjobs, ended) for job in jobs)
    if kept > HISTORY_MAX:
        hint = "luc job history lists them, and luc job rm NAME deletes some"
        raise Refused(f"the history holds the results of {HISTORY_MAX} vjobs", hint=hint)
    names = {vjob.name.lower(): vjob.name for vjob in queued}
    arrays = {vjob.array.lower(): vjob.array for vjob in queued if vjob.array}
    for vjob in vjobs:
        check(vjob)
        name, array = vjob.name.lower(), vjob.array.lower()
        if other := names.get(name) or arrays.get(name) or names.get(array):
            hint = f"choose another --name, or take it out: luc job cancel {other}"
            raise AlreadyExists(f"a vjob called {other} is in the queue already", hint=hint)
        for before in vjob.after:
            if before.lower() in (name, array):
                raise InputError(f"{before} cannot run after itself")
            checked = before.lower() in names or before.lower() in arrays or array in arrays
            if not checked and (why := obstacle(before, ended)):
                hint = f"submit {before} first, or name its file first"
                raise InputError(f"{vjob.array or vjob.name} cannot run: {why}", hint=hint)
        names[name] = vjob.name
        arrays |= {array: vjob.array} if array else {}


def obstacle(before: str, ended: Sequence[VjobRow]) -> str:
    """Why jobs cannot run after `before`, which is not in the queue; "" if they can."""
    if not (rows := meant_by(before, ended)):
        return f"it runs after {before}, which is neither in the queue nor in its history"
    words = {"failed": "failed", "cancelled": "was cancelled"}
    return next((f"it runs after {r.name}, which {words[r.state]}" for r in rows if r.state in words), "")


def check(vjob: Vjob) -> None:
    """Raise `InputError` for an invalid vjob."""
    if not vjob.vms:
        raise InputError(f"vjob {vjob.name} has no VMs")
    if not 0.0 < vjob.cpu_pct <= 100.0 * min(spec.cpu for spec in vjob.vms):
        raise InputError(
            f"vjob {vjob.name}: cpu_pct is {vjob.cpu_pct:g}",
            hint="it is above 0, and 100 per virtual CPU at most",
        )
    if vjob.duration_s < 0.0 or vjob.deadline_s < 0.0:
        raise InputError(f"vjob {vjob.name}: duration_s and deadline_s are not below 0")
    if vjob.array_size and not vjob.array:
        raise InputError(f"vjob {vjob.name} is an array", hint="luc job submit makes its jobs")
    if vjob.duration_hard and not vjob.duration_s:
        hint = "write duration_s under [job], or give --duration"
        raise InputError(f"vjob {vjob.name}: duration_hard needs a duration", hint=hint)
    seen: set[str] = set()
    for spec in vjob.vms:
        if spec.ve != vjob.name or not spec.id.startswith(f"{vjob.name}."):
            raise InputError(f"vjob {vjob.name}: its VM {spec.id} is not called {vjob.name}.vm")
        if spec.id in seen:
            raise InputError(f"vjob {vjob.name}: {spec.id} is there twice")
        seen.add(spec.id)

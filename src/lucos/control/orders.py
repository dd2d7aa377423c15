"""Helpers with which handlers call the trackers and forward their events to the client."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, TypeVar

from lucos.actors import Ask, Fallible, address
from lucos.api.answers import Outcome
from lucos.common.errors import ErrorKind, InputError, LucError, Refused, from_wire
from lucos.control.agent import AgentContext
from lucos.control.calls import Question, call, explained
from lucos.control.context import Context
from lucos.control.queries.trackers import reachable_survey, reachable_vms
from lucos.environments.context import ACTION_TIMEOUT_S
from lucos.environments.messages import ENVIRONMENTS, ForUser, Withdraw
from lucos.environments.name_lookup import host_of, instances_of, resolve_vm
from lucos.model import Event, Migrate, VmSpec, VmState
from lucos.resources.messages import HOST, Execute, Executed, SetDraining
from lucos.resources.vm_orders import Delivery

# Keep-alive interval: clients time out if the agent sends nothing.
QUIET_S = 60.0
ABORT_RETRY_S = 0.5
SET_DRAINING_S = 5.0

T = TypeVar("T")
F = TypeVar("F", bound=Fallible)
Progress = Callable[[str, str], Awaitable[None]]


async def with_progress(context: Context, work: Awaitable[T], about: set[str]) -> T:
    """Await `work`, forwarding events whose subject is in `about`. `shop.*` and `*.web1` match VMs."""
    subjects = about | {each.partition("@")[0] for each in about}  # a seal reports under its volume's name
    log = context.agent.events
    queue = log.follow()
    log.ask_peers(context.agent.present())
    task = asyncio.ensure_future(work)
    reported_s = task.get_loop().time()
    try:
        while not task.done() or not queue.empty():
            getter = asyncio.ensure_future(queue.get())
            try:
                await asyncio.wait({task, getter}, timeout=QUIET_S, return_when=asyncio.FIRST_COMPLETED)
            finally:
                getter.cancel()
            now_s = task.get_loop().time()
            if getter.done():
                event = getter.result()
                ve, dot, name = event.subject.partition(".")
                # A command on one VM may wait for its VE's lock, or for another VM of the VE.
                waits = event.is_wait and any(each.partition(".")[0] == ve for each in about)
                if waits or event.subject in subjects or (dot and about & {f"{ve}.*", f"*.{name}"}):
                    reported_s = now_s
                    await context.emit(event)
            if now_s >= reported_s + QUIET_S:
                reported_s, subject = now_s, min(about, default="")
                await context.emit(Event.keepalive(time.time(), context.agent.node, subject))
        return await task
    finally:
        task.cancel()
        log.unfollow(queue)


async def ask_tracker(context: Context, question: Question[F], about: set[str]) -> F:
    """Ask the environments tracker for the caller. A cancellation withdraws a request that still waits."""
    caller, agent = context.caller, context.agent
    unanswered: list[int] = []

    def for_user(request: Ask[F]) -> ForUser:
        unanswered.append(request.call_id)
        confined = bool(caller.confined_to)
        return ForUser(caller.name, request, confined, caller.owner, caller.is_automatic)

    def withdraw(_cancelled: object) -> None:
        for call_id in unanswered:
            agent.runtime.deliver(ENVIRONMENTS, Withdraw(call_id), "api")

    async def ask() -> F:
        cancelled = asyncio.create_task(context.cancellation.asked.wait())
        cancelled.add_done_callback(withdraw)
        try:
            answer = await call(
                agent, ENVIRONMENTS, question, ACTION_TIMEOUT_S, check=False, envelope=for_user
            )
            unanswered.clear()
            return answer
        finally:
            cancelled.cancel()

    answer = await with_progress(context, ask(), about)
    if answer.kind == ErrorKind.BUSY:
        raise asyncio.CancelledError
    if error := answer.as_error():
        raise await explained(agent, error)
    return answer


async def ask_hosts(
    context: Context,
    vms: Sequence[str],
    where: Mapping[str, str],
    question: Callable[..., Any],
    timeout_s: float,
) -> list[Outcome]:
    """Send `question` to the host of each VM, in parallel."""
    context.begin_step()

    async def one(vm: str) -> Outcome:
        if vm not in where:
            return Outcome(vm, False, error="it is on no host that answers")
        node = where[vm]
        try:
            node, done = await order_vm(context, vm, node, question, timeout_s)
        except LucError as error:
            return Outcome(vm, False, node=node, error=error.message)
        image = f"{vm}@{done.version}" if done.version else ""
        return Outcome(vm, True, node=node, image=image, note=done.note)

    return list(await with_progress(context, asyncio.gather(*map(one, vms)), set(vms)))


async def order_vm(
    context: Context, vm: str, node: str, question: Callable[..., Any], timeout_s: float
) -> tuple[str, Executed]:
    """Give an order that waits for a busy VM, and follows a migrated one. Returns host and answer."""
    delivery = Delivery(asyncio.get_running_loop().time(), node)
    while True:
        to = address(delivery.node, HOST)
        answer: Executed = await call(context.agent, to, partial(question, vm=vm), timeout_s, check=False)
        if answer.ok:
            return delivery.node, answer
        if not delivery.repeats(answer):
            raise from_wire(answer.kind, answer.error)
        await wait_to_repeat(delivery, vm, answer, context.progress)
        if context.cancellation.why:
            raise Refused(f"cancelled while {answer.error}")


async def wait_to_repeat(delivery: Delivery, vm: str, answer: Executed, progress: Progress | None) -> None:
    now_s = asyncio.get_running_loop().time
    if progress and answer.busy and (text := delivery.report(now_s(), answer.error)):
        await progress(vm, text)
    await asyncio.sleep(delivery.pause_s(now_s()))


async def set_draining(agent: AgentContext, host: str, draining: bool, by: str) -> None:
    await call(agent, address(host, HOST), partial(SetDraining, draining=draining, by=by), SET_DRAINING_S)


async def until_abort(context: Context, work: asyncio.Task[Any]) -> bool:
    """Wait until `work` ends, or a user cancels the operation. Returns whether the user did."""
    context.cancellation.abortable = True
    asked = asyncio.create_task(context.cancellation.abort.wait())
    try:
        await asyncio.wait({work, asked}, return_when=asyncio.FIRST_COMPLETED)
    finally:
        asked.cancel()
    context.cancellation.abortable = context.cancellation.abort.is_set()
    return context.cancellation.abortable


async def abort_moves(context: Context, node: str, vms: Iterable[str]) -> None:
    """Abort the VMs' live migrations from `node`, unless they have already switched over.

    The command goes to the source host, so it never brings back a VM that has left. The reply is ignored.
    """

    async def stay(vm: str) -> None:
        order = partial(Execute, action=Migrate(vm, node, node), cause="asked to stay")
        with suppress(LucError):
            await call(context.agent, address(node, HOST), order, ABORT_RETRY_S)

    await asyncio.gather(*map(stay, vms), asyncio.sleep(ABORT_RETRY_S))


async def locate(context: Context, vm: str) -> tuple[VmSpec, str]:
    """A running VM and its host."""
    survey = await reachable_survey(context.agent, vm.rpartition(".")[0])
    if survey.error:
        first, *others = reachable_vms(survey, vm)
        if others:
            raise InputError(f"{vm} means several VMs", hint=f"give the full name of one, such as {first}")
        vm = first
    full = resolve_vm(survey, vm)
    node, instance = host_of(survey, full), instances_of(survey)[full]
    if instance.state is VmState.SLEEPING:
        raise Refused(f"{full} is suspended", hint=f"luc info {instance.spec.ve} shows the state of its VE")
    return instance.spec, node

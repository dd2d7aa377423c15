"""Typed calls from asyncio code to the actors and ports of any host. Actors use `lucos.actors.calls`.

All calls pass through `agent.runtime.ask`, where a confined owner's view filters the replies.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Coroutine, Iterable, Mapping
from itertools import islice
from types import MappingProxyType
from typing import Any, TypeVar

from lucos.actors import Answer, Ask, Message, UnderWay, address
from lucos.common.errors import LucError, RegistryFailed, Unreachable
from lucos.common.tasks import Tasks
from lucos.control.agent import AgentContext, RegistryProbe

AT_ONCE = 256
HEALTH_S = 1.0
_TASKS = Tasks()

R = TypeVar("R", bound=Answer)
Question = Callable[[int], Ask[R]]
"""Makes the request for a call id: its class, or a `partial` of it."""
Send = Callable[[str, Message], None]
Work = Coroutine[Any, Any, Answer | None]
Handlers = Mapping[type[Message], Callable[[Any, str], Answer | Work | None]]


class NoAnswer(Unreachable):
    """The receiver was silent. It may still carry out the request."""


async def call(
    agent: AgentContext,
    to: str,
    question: Question[R],
    timeout_s: float,
    *,
    check: bool = True,
    envelope: Callable[[Ask[R]], Message] = lambda request: request,
) -> R:
    """Send a request to an address, or to a name on this host, and return the reply.

    Raises `NoAnswer` after `timeout_s` of silence. With `check`, raises the reply's `as_error`, if any.
    """
    try:
        reply = await agent.runtime.ask(to, lambda call_id: envelope(question(call_id)), timeout_s)
    except Unreachable as silence:
        raise NoAnswer(silence.message, hint=silence.hint) from None
    if check and isinstance(reply, Answer) and (error := reply.as_error()):
        raise await explained(agent, error)
    assert isinstance(reply, question(0).reply_type())
    return reply


async def try_call(agent: AgentContext, to: str, question: Question[R], timeout_s: float) -> R | None:
    """The reply, even if it carries an error. None if the receiver is silent."""
    try:
        return await call(agent, to, question, timeout_s, check=False)
    except NoAnswer:
        return None


async def call_each(
    agent: AgentContext, hosts: Iterable[str], port: str, question: Question[R], timeout_s: float
) -> dict[str, R]:
    """`try_call` for many hosts at once. The replies are in the order of `hosts`, without silent hosts."""
    questions = {host: (address(host, port), question) for host in hosts}
    replies = {host: reply async for host, reply in as_answered(agent, questions, timeout_s) if reply}
    return {host: replies[host] for host in questions if host in replies}


async def as_answered(
    agent: AgentContext, questions: Mapping[str, tuple[str, Question[R]]], timeout_s: float
) -> AsyncIterator[tuple[str, R | None]]:
    """`try_call` for each `key: (to, question)`. Yields replies as they arrive, and holds only `AT_ONCE`."""
    unsent = iter(questions.items())
    keys: dict[asyncio.Task[R | None], str] = {}
    finished = asyncio.Queue[asyncio.Task[R | None]]()
    try:
        for _ in questions:
            for key, (to, question) in islice(unsent, AT_ONCE - len(keys)):
                task = asyncio.create_task(try_call(agent, to, question, timeout_s))
                task.add_done_callback(finished.put_nowait)
                keys[task] = key
            task = await finished.get()
            yield keys.pop(task), task.result()
    finally:
        for task in keys:
            task.cancel()


def serve(
    send: Send,
    handlers: Handlers,
    spawn: Callable[[Coroutine[Any, Any, None]], asyncio.Task[None]] = _TASKS.spawn,
    keepalives_s: Mapping[type[Message], float] = MappingProxyType({}),
) -> Callable[[Message, str], None]:
    """Make the `receive` of a port. It drops messages whose class has no handler.

    `handler(message, sender)` returns the reply, or None for no reply. Its `LucError` becomes an error reply.
    A coroutine runs in a task. For the long requests in `keepalives_s`, it sends `UnderWay` at that period.
    """

    def receive(message: Message, sender: str) -> None:
        if not (handler := handlers.get(type(message))):
            return
        try:
            result = handler(message, sender)
        except LucError as error:
            result = _error_reply(message, error)
        if isinstance(result, Answer):
            send(sender, result)
        elif work := result:
            task = spawn(finish(work, message, sender))
            task.add_done_callback(lambda _: work.close())  # a cancelled task may never have started

    async def finish(work: Work, message: Message, sender: str) -> None:
        keepalive = spawn(keep_alive(message, sender)) if type(message) in keepalives_s else None
        try:
            reply = await work
        except LucError as error:
            reply = _error_reply(message, error)
        finally:
            if keepalive:
                keepalive.cancel()
        if reply:
            send(sender, reply)

    async def keep_alive(request: Message, sender: str) -> None:
        assert isinstance(request, Ask)
        while True:
            await asyncio.sleep(keepalives_s[type(request)])
            send(sender, UnderWay(request.call_id))

    return receive


def sending_as(agent: AgentContext, port: str) -> Send:
    return lambda to, message: agent.runtime.deliver(to, message, port)


def _error_reply(message: Message, error: LucError) -> Answer:
    if not isinstance(message, Ask):
        raise error
    return message.error_reply(error)


async def explained(agent: AgentContext, error: LucError) -> LucError:
    """Turn a tracker's error into one for users. A registry failure names the members that are down."""
    if not isinstance(error, RegistryFailed):
        return error
    text = outage_text(await agent.probe_registry(HEALTH_S), error.message)
    return Unreachable(text, hint=error.hint or "luc doctor says what to do")


def outage_text(found: RegistryProbe, error: str) -> str:
    """The error text, naming the unreachable etcd members if there are any."""
    silent = found.unreachable
    if not silent:
        return error
    about = error.partition("registry: ")[0]
    return (
        f"{about}{len(silent)} of {found.voters} members of the registry do not answer ({', '.join(silent)})"
    )

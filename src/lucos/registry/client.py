"""Requests to the registry, from an actor's conversation or from an agent's asyncio task.

A failure raises `Unreachable`. A failed write may still take effect, even later.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable
from functools import partial
from typing import Protocol, TypeVar

from lucos.actors import Calls, Message, Reply
from lucos.actors.ports import REGISTRY, Record, RegistryGet, RegistryReply
from lucos.common.errors import Refused, RegistryFailed, Unreachable
from lucos.registry.encoding import failure, record_of, value_of, write

T = TypeVar("T")

TIMEOUT_S = 5.0
TRIES_MAX = 5


class Runtime(Protocol):
    async def ask(self, to: str, question: Callable[[int], Message], timeout_s: float) -> Message: ...


class Agent(Protocol):
    @property
    def runtime(self) -> Runtime: ...


Ask = Callable[[Callable[[int], Message]], Awaitable[Message]]
Caller = Calls | Agent | Ask


async def ask(caller: Caller, request: Callable[[int], Message]) -> RegistryReply:
    if isinstance(caller, Calls):
        answer: RegistryReply = await caller.reply(REGISTRY, request, TIMEOUT_S)
        if why := failure(answer):
            raise RegistryFailed(why)
        return answer
    reply = await (caller(request) if callable(caller) else caller.runtime.ask(REGISTRY, request, TIMEOUT_S))
    assert isinstance(reply, RegistryReply)
    if why := failure(reply):
        raise Unreachable(why, hint="luc doctor says what to do")
    return reply


async def records(caller: Caller, prefix: str) -> tuple[Record, ...]:
    return (await ask(caller, partial(RegistryGet, prefix=prefix))).records


async def find_record(caller: Caller, key: str) -> Record | None:
    return record_of(await ask(caller, partial(RegistryGet, prefix=key)), key)


async def put(caller: Caller, key: str, value: object, version: int = 0) -> bool:
    """Write a record if it is at `version` (0: absent). Returns False if it has changed."""
    return (await ask(caller, write(key, value, version))).ok


async def update(caller: Caller, key: str, kind: type[T], change: Callable[[T | None], T | None]) -> T | None:
    """Replace a record with the result of `change`, by compare-and-swap. None stands for no record.

    An actor writes even an unchanged value: the new version invalidates any delayed write.
    """
    is_actor = isinstance(caller, Calls)
    for _ in range(TRIES_MAX):
        record = await find_record(caller, key)
        before = value_of(record, kind) if record else None
        after = change(before)
        if (record is None or not is_actor) and after == before:
            return after
        if await put(caller, key, after, record.version if record else 0):
            return after
    if is_actor:
        raise RegistryFailed(f"registry: others kept changing {key}")
    raise Refused(f"others keep changing the record {key}", hint="try again")


async def delete(caller: Caller, key: str) -> None:
    """Delete a record, even one that cannot be decoded."""
    await update(caller, key, bytes, lambda _: None)


def read(
    calls: Calls, prefix: str, then: Callable[[RegistryReply | None], None], timeout_s: float = TIMEOUT_S
) -> None:
    calls.ask(REGISTRY, partial(RegistryGet, prefix=prefix), timeout_s, then)


async def read_each(calls: Calls, prefixes: Iterable[str]) -> dict[str, RegistryReply | None]:
    """The registry's answer for each prefix. All questions go out at once."""
    questions = {prefix: (REGISTRY, partial(RegistryGet, prefix=prefix)) for prefix in prefixes}
    return await calls.replies(questions, TIMEOUT_S)


def read_keys(calls: Calls, prefix: str) -> Reply[RegistryReply | None]:
    """The records with that prefix, without their values."""
    return calls.reply(REGISTRY, partial(RegistryGet, prefix=prefix, keys_only=True), TIMEOUT_S)

"""Requests to the registry, from an actor's conversation or from an agent's asyncio task.

A failure raises `Unreachable`. A failed write may still take effect, even later.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Container, Iterable, Sequence
from enum import Enum
from functools import partial
from typing import Final, Protocol, TypeVar

from lucos.actors import Calls, Message, Reply
from lucos.actors.ports import (
    KEYS_AT_ONCE,
    REGISTRY,
    Record,
    RecordChange,
    RegistryGet,
    RegistryPut,
    RegistryReply,
)
from lucos.common.errors import LucError, Refused, RegistryFailed, Unreachable
from lucos.registry.encoding import failure, record_of, value_of, write

T = TypeVar("T")

TIMEOUT_S = 5.0
TRIES_MAX = 5


class NoWrite(Enum):
    NO_WRITE = 0


NO_WRITE: Final = NoWrite.NO_WRITE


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
    return record_of(await ask(caller, partial(RegistryGet, prefix=key, exact=True)), key)


async def put(caller: Caller, key: str, value: object, version: int = 0) -> bool:
    """Write a record if it is at `version` (0: absent). Returns False if it has changed."""
    return (await ask(caller, write(key, value, version))).ok


async def transact(caller: Caller, changes: Sequence[RecordChange], expected_value: bytes = b"") -> bool:
    """Make all changes or none. Returns False on a conflict.

    At least one change must write a value. The record of the first such change must have `expected_value`.
    """
    first, *also = sorted(changes, key=lambda change: change.value is None)
    assert first.value is not None
    fields = first.key, first.value, first.expected_version, expected_value, tuple(also)
    return (await ask(caller, lambda call_id: RegistryPut(call_id, *fields))).ok


async def retry_conflicts(attempt: Callable[[], Awaitable[bool]], tries: float = TRIES_MAX) -> bool:
    """Repeat a read and its conditional write until `attempt` returns True. Returns False after `tries`.

    A failure is never retried, because the failed write may have taken effect.
    """
    while tries > 0:
        if await attempt():
            return True
        tries -= 1
    return False


async def compare_and_swap(
    caller: Caller,
    key: str,
    kind: type[T],
    change: Callable[[T | None], T | NoWrite | None],
    *,
    tries: float = TRIES_MAX,
    contended: LucError | None = None,
    likely_new: bool = False,
) -> None:
    """Write the result of `change`, unless the result is `NO_WRITE`. None stands for no record.

    Raises `contended`, or a general error, after `tries` conflicts. With `likely_new`, the first try skips
    the read. `change` must then accept None even if the record exists.
    """
    refusals = []
    if likely_new and (first := change(None)) is not NO_WRITE:
        if (reply := await ask(caller, write(key, first, 0))).ok:
            return
        refusals.append(reply)

    async def attempt() -> bool:
        record = record_of(refusals.pop(), key) if refusals else await find_record(caller, key)
        after = change(value_of(record, kind) if record else None)
        return after is NO_WRITE or await put(caller, key, after, record.version if record else 0)

    if await retry_conflicts(attempt, tries):
        return
    if isinstance(caller, Calls):
        raise contended or RegistryFailed(f"registry: others kept changing {key}")
    raise contended or Refused(f"others keep changing the record {key}", hint="try again")


async def update(caller: Caller, key: str, kind: type[T], change: Callable[[T | None], T | None]) -> T | None:
    """A `compare_and_swap` that skips needless writes.

    An actor writes even an unchanged value: the new version invalidates any delayed write.
    """
    after: T | None = None

    def changed(before: T | None) -> T | NoWrite | None:
        nonlocal after
        after = change(before)
        return NO_WRITE if (before is None or not isinstance(caller, Calls)) and after == before else after

    await compare_and_swap(caller, key, kind, changed)
    return after


async def overwrite(caller: Caller, key: str, value: object, version: int) -> int:
    """Write a record that has only one writer, guessing its `version`. Returns the new version.

    The guess is wrong if an earlier write took effect without an answer.
    """
    while not (reply := await ask(caller, write(key, value, version))).ok:
        version = _version(reply)
    return _version(reply)


def overwrite_blocking(send: Callable[[int], RegistryReply], version: int) -> None:
    """Write with a guessed `version`, then with the actual one. A second conflict counts as overwritten."""
    reply = send(version)
    if not reply.ok and _version(reply) != version:
        send(_version(reply))


def _version(reply: RegistryReply) -> int:
    return reply.records[0].version if reply.records else 0


async def delete(caller: Caller, key: str) -> None:
    """Delete a record, even one that cannot be decoded."""
    await update(caller, key, bytes, lambda _: None)


def read(
    calls: Calls,
    prefix: str,
    then: Callable[[RegistryReply | None], None],
    timeout_s: float = TIMEOUT_S,
    *,
    exact: bool = False,
) -> None:
    calls.ask(REGISTRY, partial(RegistryGet, prefix=prefix, exact=exact), timeout_s, then)


async def read_each(
    calls: Calls, prefixes: Iterable[str], exact: Container[str] = ()
) -> dict[str, RegistryReply | None]:
    """The registry's answer for each prefix, or for the one key if that is in `exact`.

    All questions go out at once.
    """
    questions = {
        prefix: (REGISTRY, partial(RegistryGet, prefix=prefix, exact=prefix in exact)) for prefix in prefixes
    }
    return await calls.replies(questions, TIMEOUT_S)


def in_batches(
    prefixes: Sequence[str], *, exact: bool = False, keys_only: bool = False
) -> list[Callable[[int], RegistryGet]]:
    """The fewest requests that read all these prefixes."""
    get = partial(RegistryGet, exact=exact, keys_only=keys_only)
    return [
        partial(get, prefix=prefixes[at], also=(*prefixes[at + 1 : at + KEYS_AT_ONCE],))
        for at in range(0, len(prefixes), KEYS_AT_ONCE)
    ]


def read_keys(calls: Calls, prefix: str) -> Reply[RegistryReply | None]:
    """The records with that prefix, without their values."""
    return calls.reply(REGISTRY, partial(RegistryGet, prefix=prefix, keys_only=True), TIMEOUT_S)

"""Typed access to the registry's records. Writes use compare-and-swap, so no change is lost.

Every failure raises `RegistryFailed`: no answer, an error, or a record that cannot be decoded.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from functools import lru_cache, partial
from typing import Any, TypeVar

import msgspec

from lucos.actors import Calls, Message, Reply, success
from lucos.actors.ports import REGISTRY, Record, RegistryDelete, RegistryGet, RegistryPut, RegistryReply
from lucos.common.errors import InputError, LucError, RegistryFailed
from lucos.model import from_json, to_json
from lucos.model.wire import is_document

T = TypeVar("T")

TIMEOUT_S = 5.0
TRIES_MAX = 5


def failure(reply: RegistryReply | None) -> str:
    """Why the registry could not be asked; empty when it answered."""
    why = reply.error if reply else "no answer"
    return f"registry: {why}" if why else ""


def decode(reply: RegistryReply | None, kind: type[T]) -> tuple[tuple[T, ...], str]:
    """The decoded records of a reply, and an error text if some could not be read."""
    found, error = [], failure(reply)
    for record in reply.records if reply else ():
        try:
            found.append(value_of(record, kind))
        except RegistryFailed as wrong:
            error = wrong.message
    return tuple(found), error


def value_of(record: Record, kind: type[T]) -> T:
    """Decode the record; `bytes` stay as they are. Raises `RegistryFailed` with the record's key."""
    if isinstance(record.value, kind):
        return record.value
    try:
        if is_document(kind):
            document: T = _document(record.value, kind)  # type: ignore[arg-type]
            return document
        return msgspec.json.decode(record.value, type=kind)
    except (InputError, msgspec.MsgspecError) as error:
        raise RegistryFailed(f"registry: {record.key}: {error}") from None


@lru_cache(maxsize=2000)
def _document(value: bytes, kind: Any) -> Any:
    """Cached, because the same records are read often and rarely change."""
    return from_json(value, kind)


def record_of(reply: RegistryReply | None, key: str) -> Record | None:
    """The record with exactly this key. A reply to `RegistryGet` has all keys with that prefix."""
    return next((r for r in reply.records if r.key == key), None) if reply else None


def read(
    calls: Calls, prefix: str, then: Callable[[RegistryReply | None], None], timeout_s: float = TIMEOUT_S
) -> None:
    calls.ask(REGISTRY, partial(RegistryGet, prefix=prefix), timeout_s, then)


def amend(
    calls: Calls,
    key: str,
    kind: type[T],
    change: Callable[[T | None], T | None],
    then: Callable[[LucError | None, T | None], None],
    tries: int = TRIES_MAX,
) -> None:
    """Replace a record with the result of `change`. None stands for no record, in both directions.

    Calls `then(None, record)`, or `then(error, None)` with the error of `change` or of the registry. A write
    that got no answer may still have happened.
    """
    after: T | None = None

    def found(reply: RegistryReply | None) -> None:
        nonlocal after
        record = record_of(reply, key)
        try:
            if why := failure(reply):
                raise RegistryFailed(why)
            after = change(value_of(record, kind) if record else None)
        except LucError as error:
            then(error, None)
            return
        version = record.version if record else 0
        if after is None and record is None:
            then(None, None)
        else:
            calls.ask(REGISTRY, write(key, after, version), TIMEOUT_S, written)

    def written(reply: RegistryReply | None) -> None:
        why = failure(reply)
        if reply is not None and reply.ok:
            then(None, after)
        elif not why and tries > 1:
            amend(calls, key, kind, change, then, tries - 1)
        else:
            then(RegistryFailed(why or f"registry: others kept changing {key}"), None)

    read(calls, key, found)


async def amended(calls: Calls, key: str, kind: type[T], change: Callable[[T | None], T | None]) -> T | None:
    """Awaitable `amend`: returns the new record, or raises the error."""

    found: list[T | None] = []

    def begin(then: Callable[[LucError | None], None]) -> None:
        def written(error: LucError | None, after: T | None) -> None:
            found.append(after)
            then(error)

        amend(calls, key, kind, change, written)

    await success(begin)
    return found[0]


async def records(calls: Calls, prefix: str) -> tuple[Record, ...]:
    reply = await Reply(partial(read, calls, prefix))
    if why := failure(reply):
        raise RegistryFailed(why)
    return reply.records if reply else ()


async def find_record(calls: Calls, key: str) -> Record | None:
    return next((record for record in await records(calls, key) if record.key == key), None)


async def read_each(calls: Calls, prefixes: Iterable[str]) -> dict[str, RegistryReply | None]:
    """The registry's answer for each prefix. All questions go out at once."""
    questions = {prefix: (REGISTRY, partial(RegistryGet, prefix=prefix)) for prefix in prefixes}
    return await calls.replies(questions, TIMEOUT_S)


def read_keys(calls: Calls, prefix: str) -> Reply[RegistryReply | None]:
    """The records with that prefix, without their values."""
    return calls.reply(REGISTRY, partial(RegistryGet, prefix=prefix, keys_only=True), TIMEOUT_S)


async def put(calls: Calls, key: str, value: object, version: int = 0) -> bool:
    """Write a record if it is at `version` (0: absent). Returns False if it has changed."""
    reply = await calls.reply(REGISTRY, write(key, value, version), TIMEOUT_S)
    if why := failure(reply):
        raise RegistryFailed(why)
    return bool(reply.ok)


def write(key: str, value: Any, version: int) -> Callable[[int], Message]:
    """The request to put (None: to delete) a record of this version."""

    def request(call_id: int) -> Message:
        if value is None:
            return RegistryDelete(call_id, key, version)
        encode = to_json if is_document(type(value)) else msgspec.json.encode
        return RegistryPut(call_id, key, value if isinstance(value, bytes) else encode(value), version)

    return request

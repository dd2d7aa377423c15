"""Records of the registry by type: read, changed, written back by compare-and-swap: no change is lost.

Whatever is wrong with the registry is `RegistryFailed`: no answer, an error, or a record that cannot be read.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from functools import lru_cache, partial
from typing import Any, TypeVar

import msgspec

from lucos.actors import Calls, Message, Reply, success
from lucos.actors.ports import REGISTRY, Record, RegistryDelete, RegistryGet, RegistryPut, RegistryReply
from lucos.errors import InputError, LucError, RegistryFailed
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
    """The documents of an answer, and why not all of them."""
    found, error = [], failure(reply)
    for record in reply.records if reply else ():
        try:
            found.append(value_of(record, kind))
        except RegistryFailed as wrong:
            error = wrong.message
    return tuple(found), error


def value_of(record: Record, kind: type[T]) -> T:
    """What the record says; raises `RegistryFailed` naming it. `bytes` are taken as they are."""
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
    """They are read again and again, and few have changed."""
    return from_json(value, kind)


def record_of(reply: RegistryReply | None, key: str) -> Record | None:
    """The record of exactly that key in the answer to `RegistryGet`, which has all that begin with it."""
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
    """Write what `change` makes of a record (None: there is none), or delete it when that is None.

    `then(None, record)` follows, or `then(error, None)` with what `change` raised or the registry says. What
    has failed without an answer may have been done all the same.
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
    """As `amend`: the record then. Raises what went wrong."""

    found: list[T | None] = []

    def begin(then: Callable[[LucError | None], None]) -> None:
        def written(error: LucError | None, after: T | None) -> None:
            found.append(after)
            then(error)

        amend(calls, key, kind, change, written)

    await success(begin)
    return found[0]


async def records(calls: Calls, prefix: str) -> tuple[Record, ...]:
    """The records with that prefix."""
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
    """Write a record in the place of that version (0: none); False when it was changed meanwhile."""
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

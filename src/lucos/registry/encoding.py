"""Converts between typed values and the registry's requests and replies."""

from __future__ import annotations

from collections.abc import Callable
from functools import lru_cache
from typing import Any, TypeVar

import msgspec

from lucos.actors import Message
from lucos.actors.ports import Record, RegistryDelete, RegistryPut, RegistryReply
from lucos.common.errors import InputError, RegistryFailed
from lucos.model import from_json, to_json
from lucos.model.wire import is_document

T = TypeVar("T")


class DamagedRecord(RegistryFailed):
    """A record cannot be decoded. Unlike an outage, this failure does not end by itself."""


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
    """Decode the record; `bytes` stay as they are. Raises `DamagedRecord` with the record's key."""
    if isinstance(record.value, kind):
        return record.value
    try:
        if is_document(kind):
            document: T = _document(record.value, kind)  # type: ignore[arg-type]
            return document
        return msgspec.json.decode(record.value, type=kind)
    except (InputError, msgspec.MsgspecError) as error:
        raise DamagedRecord(f"registry: {record.key}: {error}") from None


@lru_cache(maxsize=2000)
def _document(value: bytes, kind: Any) -> Any:
    """Cached, because the same records are read often and rarely change."""
    return from_json(value, kind)


def clear_document_cache() -> None:
    """Each write of a record leaves its former version in the cache."""
    _document.cache_clear()


def record_of(reply: RegistryReply | None, key: str) -> Record | None:
    """The record with exactly this key. A reply to `RegistryGet` has all keys with that prefix."""
    return next((r for r in reply.records if r.key == key), None) if reply else None


def encoded(value: Any) -> bytes:
    if isinstance(value, bytes):
        return value
    return to_json(value) if is_document(type(value)) else msgspec.json.encode(value)


def write(key: str, value: Any, version: int) -> Callable[[int], Message]:
    """The request to put (None: to delete) a record of this version."""

    def request(call_id: int) -> Message:
        if value is None:
            return RegistryDelete(call_id, key, version)
        return RegistryPut(call_id, key, encoded(value), version)

    return request

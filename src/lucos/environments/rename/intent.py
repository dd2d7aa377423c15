"""The record of a rename in progress. Every change of a rename is one transaction with this record."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from enum import StrEnum

import msgspec

from lucos.actors import Calls
from lucos.actors.ports import Record, RecordChange
from lucos.common.errors import Refused
from lucos.model.ve.rename import NameChange
from lucos.registry.client import retry_conflicts, transact
from lucos.registry.encoding import encoded
from lucos.registry.table import Table


class Phase(StrEnum):
    """The step from `STOPPING` to `MOVING` is the commit. From `REFERENCES` on, the new name is usable."""

    STOPPING = "stopping"
    MOVING = "moving"
    REFERENCES = "references"


class Intent(msgspec.Struct, frozen=True):
    """`id` is random. `restart` has the old ids of the VMs that ran. `time_s` is Unix time.

    `undos` has the new keys of the VE's undo records. `cursor` is the last key that was moved.
    """

    id: int
    names: NameChange
    restart: tuple[str, ...]
    time_s: float
    phase: Phase = Phase.STOPPING
    undos: dict[str, str] = {}
    cursor: str = ""


RENAMES = Table("rename/", Intent)
"""By the VE's old name."""


class Overtaken(Refused):
    """Another host has continued the rename."""


def writing(key: str, before: Record | None, value: object) -> RecordChange:
    """The change of a record that is still as `before`. None deletes the record."""
    return RecordChange(key, None if value is None else encoded(value), before.version if before else 0)


async def advance(
    calls: Calls,
    before: Intent | None,
    after: Intent | None,
    changes: Callable[[], Awaitable[Sequence[RecordChange]]],
) -> None:
    """Like `write_with`, but a conflict computes the changes again."""

    async def attempt() -> bool:
        return await write_with(calls, before, after, await changes())

    if not await retry_conflicts(attempt):
        raise Refused("others keep changing the records that are to be renamed")


async def write_with(
    calls: Calls, before: Intent | None, after: Intent | None, changes: Sequence[RecordChange]
) -> bool:
    """Replace the intent, and make the changes with it. Returns False on a conflict."""
    names = next(filter(None, (before, after))).names
    record = await RENAMES.record(calls, names.old_ve)
    if (record and RENAMES.value(record)) != before:
        raise Overtaken(f"another host has continued the rename of {names.old}")
    own = writing(RENAMES.key(names.old_ve), record, after)
    return await transact(calls, [own, *changes], record.value if record and after else b"")

"""The registry's records of the deletions and checkpoint restores that `luc trash restore ve` can undo."""

from __future__ import annotations

from collections.abc import Collection

import msgspec

from lucos.actors import Calls
from lucos.environments.records import checkpoints
from lucos.model import VeCheckpoint, VirtualEnvironment
from lucos.registry.client import put, records, update
from lucos.registry.table import Owner, Secret, Table
from lucos.volumes.lineage import Why
from lucos.volumes.seals import unpark_seals

PARKED = Table("undo-checkpoint/", VeCheckpoint, owner=Owner.VE, owner_at=1, secrets=(Secret.GUESTS,))


class Undo(msgspec.Struct, frozen=True):
    """Undo record: the `ve` before a command that removed these `volumes`. `kept_s` is the record's age.

    The volumes that the command moved to the trash refer to this record's key. `by_apply`: a VE file
    dropped the VMs.
    """

    command: Why
    ve: VirtualEnvironment
    volumes: tuple[str, ...]
    kept_s: float = 0.0
    by_apply: bool = False

    @property
    def ended_ve(self) -> bool:
        return self.command is Why.RM and len(self.volumes) == len(self.ve.vms) and not self.by_apply


UNDO = Table("undo/", Undo, owner=Owner.VE, secrets=(Secret.GUESTS,))


async def read_undos(calls: Calls, ve: str = "") -> dict[str, Undo]:
    """The records of a VE, oldest first, or of all VEs. By key."""
    return {r.key: UNDO.value(r) for r in await records(calls, UNDO.key(f"{ve}/") if ve else UNDO.prefix)}


def number_in(key: str) -> int:
    return int(key.rpartition("/")[2].partition("-")[0])


async def note_undo(calls: Calls, undo: Undo) -> str:
    """Write the record before the command changes anything. Returns its key."""
    last = max(await read_undos(calls, undo.ve.name), default="/0-")
    number = number_in(last) + 1
    key = UNDO.key(f"{undo.ve.name}/{number:08d}-{calls.number():x}")
    await put(calls, key, undo)
    return key


async def undo_key_of(
    calls: Calls, ve: str, volumes: Collection[str], command: Why = Why.RM
) -> dict[str, str]:
    """For each of these volumes, the key of the undo record of the last `command` that removed it."""
    undos, wanted = await read_undos(calls, ve), {*volumes}
    return {
        n: key for key, undo in undos.items() if undo.command is command for n in undo.volumes if n in wanted
    }


async def drop_undo(calls: Calls, key: str) -> None:
    """Delete an undo record, and the checkpoints that were kept for it."""
    for record in await PARKED.records(calls, f"{key}/"):
        await checkpoints.forget_at(calls, record.key, PARKED.value(record))
    await update(calls, key, Undo, lambda _: None)


async def park_checkpoints(calls: Calls, ve: str, key: str) -> None:
    """Move the checkpoints of a VE that is removed to the record `key`. Without one, delete them."""
    found = await checkpoints.read(calls, ve)
    for each in (each for each in found if key and not each.void):
        await PARKED.put(calls, f"{key}/{each.number:08d}", await checkpoints.with_ids(calls, each))
        await update(calls, checkpoints.key_of(ve, each.number), VeCheckpoint, lambda _: None)
    await checkpoints.forget(calls, (each for each in found if each.void or not key))


async def unpark_checkpoints(calls: Calls, key: str) -> None:
    """Restore the checkpoints kept under the undo record `key` to their VE."""
    for record in await PARKED.records(calls, f"{key}/"):
        checkpoint = PARKED.value(record)
        await unpark_seals(calls, checkpoints.seals_of(checkpoint.disks))  # also of a data disk in the trash
        await checkpoints.write(calls, checkpoint)
        await update(calls, record.key, VeCheckpoint, lambda _: None)

"""Deferred deletion of versions, like `zfs destroy -d`.

`forgotten/BLOB/NUMBER` marks a deleted version that is still pinned, or the latest of its blob.
"""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress

from lucos.common.errors import Refused, UnknownObject
from lucos.images.blobs.blobs import Blobs
from lucos.images.stores.base import StoreFailed

FORGOTTEN = "forgotten/"


def forget_versions(blobs: Blobs, blob: str, numbers: Iterable[int]) -> None:
    """Drop these versions and the marked ones, with their handovers. Mark those that are still in use."""
    records, prefix = blobs.records, f"{FORGOTTEN}{blob}/"
    marked = {int(entry.key.removeprefix(prefix)) for entry in records.list(prefix)}
    deleted = {at for number in {*numbers, *marked} for at in blobs.versions.with_handovers(blob, number)}
    if not deleted:
        return
    pinned = {int(entry.key.split("/")[2]) for entry in records.list(f"pins/{blob}/")}
    in_use = pinned | {blobs.latest(blob).number}
    for number in (deleted & in_use) - marked:
        records.put(f"{prefix}{number}", b"")
    for number in sorted(deleted - in_use):
        with suppress(UnknownObject, Refused):  # a tag keeps it
            blobs.drop(blob, number)
            records.delete([f"nvram/{blob}/{number}"])
        if number in marked:
            records.delete([f"{prefix}{number}"])


def drop_forgotten(blobs: Blobs, blob: str) -> None:
    """Drop the marked versions that are no longer in use. After a failure, garbage collection does it."""
    with suppress(UnknownObject, StoreFailed):
        forget_versions(blobs, blob, ())

"""The image store's garbage collection, as the registry records it."""

from __future__ import annotations

from typing import NamedTuple

from lucos.images.blobs.maintenance.garbage_collection import collecting_host
from lucos.images.stores.registry import IMAGE_RECORDS
from lucos.registry.client import Caller


class Collection(NamedTuple):
    """`host` is empty once the collection has ended."""

    key: str = ""
    host: str = ""


async def recorded_collection(agent: Caller) -> Collection:
    last = max(await IMAGE_RECORDS.records(agent, "collections/"), key=lambda it: it.key, default=None)
    return Collection(last.key, collecting_host(last.value)) if last else Collection()

"""Adds volume ids to the checkpoints of 0.2.0 or earlier, which have only volume names."""

from __future__ import annotations

from collections.abc import Mapping

from lucos.actors import Calls
from lucos.environments.records.checkpoints import fill_ids, key_of, read
from lucos.model import VeCheckpoint
from lucos.registry.client import update


async def record_volume_ids(calls: Calls, ve: str, ids: Mapping[str, str]) -> None:
    """Before volumes give up their names: write their ids into the checkpoints of earlier releases."""
    for each in await read(calls, ve):
        if fill_ids(ids, each) != each:
            await update(calls, key_of(ve, each.number), VeCheckpoint, lambda c: c and fill_ids(ids, c))

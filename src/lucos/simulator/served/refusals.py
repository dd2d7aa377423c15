"""Keeps requests inside the simulation. Other handlers would use this machine's files, ports and programs."""

from __future__ import annotations

import dataclasses
import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from lucos.agent.catalog import TABLE
from lucos.api import requests
from lucos.api.answers import ImageList, ImageRow
from lucos.common.errors import Refused
from lucos.control.context import Context

_TOPICS = (
    "lucos.monitoring.operations.energy",
    "lucos.agent.operations.access.access",
    "lucos.agent.operations.access.events",
    "lucos.agent.operations.access.other_sites",
    "lucos.agent.operations.access.quotas",
    "lucos.agent.operations.access.usage",
    "lucos.agent.operations.checkpoints",
    "lucos.agent.operations.datadisks",
    "lucos.agent.operations.info",
    "lucos.agent.operations.records",
    "lucos.agent.operations.rules",
    "lucos.agent.operations.ves",
    "lucos.agent.operations.vms",
    "lucos.agent.operations.volumes",
    "lucos.monitoring.operations.metrics",
    "lucos.monitoring.operations.overview",
)
_ALSO = (
    "audit drain exposure history load nodes ping queue showoidc schedules targets undrain webhosts webstatus"
)
_BUT = "adopt release store"


async def _refuse(_context: Context, _request: requests.Request[Any]) -> None:
    why = "this cluster is simulated, and this operation needs real hosts"
    raise Refused(why, hint="luc lab up starts some on this machine, and luc lab web shows them")


async def _images(_context: Context, _request: requests.Images) -> ImageList:
    """Simulated guests boot from any name. The form for a new VM needs one to offer."""
    return ImageList([ImageRow("mini", 1, 0, time.time(), {}, {}, None)])


@contextmanager
def only_simulated() -> Iterator[None]:
    """Within this context, the process refuses all operations that need real hosts."""
    before = dict(TABLE)
    for kind, entry in before.items():
        name = kind.__name__.lower()
        if name in _BUT.split() or not (
            entry.handler.__module__.startswith(_TOPICS) or name in _ALSO.split()
        ):
            TABLE[kind] = dataclasses.replace(entry, handler=_images if kind is requests.Images else _refuse)
    try:
        yield
    finally:
        TABLE.update(before)

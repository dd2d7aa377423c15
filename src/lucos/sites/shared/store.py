"""A cell's copy of the shared settings in its registry. The copy is one record, so it changes atomically."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from msgspec.structs import replace

from lucos.actors.ports import RegistryGet
from lucos.common.clock import now_s
from lucos.common.errors import Refused
from lucos.registry.client import Caller, ask
from lucos.registry.table import OnSplit, Secret, Table
from lucos.sites.shared.replica import Copy

SHARED_COPY = Table("shared/copy", Copy, on_split=OnSplit.COPY, secrets=(Secret.OIDC_CLIENT, Secret.LOGINS))
"""Not backed up: a restored cluster has a new CA and stands alone, with the settings from its own tables."""
SHARED_LEASE = Table("shared/lease", bytes)
CACHE_S = 600.0
"""Limits the age of a cached copy, because `luc cluster recover` restarts the count of versions."""
TROUBLES_MAX = 10
TROUBLE_LENGTH_MAX = 600


async def read_copy(agent: Caller) -> Copy | None:
    """None in a cluster without autonomous sites."""
    return await SHARED_COPY.get(agent)


class CopyCache:
    """For periodic checks: transfers the copy only if its version has changed."""

    def __init__(self, agent: Caller) -> None:
        self._agent = agent
        self._state: object = None
        self._copy: Copy | None = None

    async def read(self) -> Copy | None:
        reply = await ask(self._agent, partial(RegistryGet, prefix=SHARED_COPY.prefix, keys_only=True))
        if (state := ([record.version for record in reply.records], now_s() // CACHE_S)) != self._state:
            self._copy, self._state = await read_copy(self._agent), state
        return self._copy


async def require_copy(agent: Caller) -> Copy:
    return _required(await read_copy(agent))


async def amend_copy(agent: Caller, change: Callable[[Copy], Copy]) -> Copy:
    return _required(await SHARED_COPY.update(agent, "", lambda copy: change(_required(copy))))


def with_trouble(copy: Copy, subject: str, why: str) -> Copy:
    """An empty `why` ends the trouble."""
    troubles = copy.troubles | {subject: why[:TROUBLE_LENGTH_MAX]}
    return replace(copy, troubles=dict([each for each in troubles.items() if each[1]][:TROUBLES_MAX]))


def _required(copy: Copy | None) -> Copy:
    if copy is None:
        hint = "luc cluster join --site NAME --autonomous adds one"
        raise Refused("this cluster has no autonomous sites", hint=hint)
    return copy

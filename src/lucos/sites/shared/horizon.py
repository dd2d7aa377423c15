"""Which credentials count for the decisions of another cell, which can arrive after a cut of any length.

1. A cell is *in sync* with another when both have the same settings, and it has carried out their verdicts.
2. It records that moment as the other cell's *horizon*. Any decision that is still to come is later.
3. So a credential's expiry is compared with the horizon, not with the time of arrival.
4. A verdict needs a credential that was an admin's at some time since the horizon.
5. A change of settings could undo a revocation, so it needs a credential that is not revoked: see `replica`.
"""

from __future__ import annotations

import msgspec
from msgspec.structs import replace

from lucos.access.signatures import verify
from lucos.api.auth.signing import Proof
from lucos.api.web import Role
from lucos.common.clock import unix_s
from lucos.common.errors import Forbidden, Unauthenticated
from lucos.control.components import AgentComponents
from lucos.registry.table import Table
from lucos.sites.shared.entries import access_in, admin_keys
from lucos.sites.shared.log import START, Log, Position, edited
from lucos.sites.shared.replica import BACKDATED_MAX_S, is_grant
from lucos.sites.shared.store import require_copy

RENEW_S = 86_400.0


class Horizon(msgspec.Struct, frozen=True):
    """At `time_s`, both cells had the settings `head`, with these `admin_keys`. It outlasts a removal."""

    time_s: float
    head: Position
    admin_keys: frozenset[bytes]
    upgraded: bool = False
    """False for a cell with release 0.4.0."""


HORIZONS = Table("shared/horizon/", Horizon)
"""By `record_of` the cell."""


class Endorsed(msgspec.Struct, frozen=True):
    """The admins' keys that are newer than the settings `head`: see `endorsements`."""

    head: Position
    keys: frozenset[bytes]


ENDORSED = Table("shared/endorsed", Endorsed)


async def endorsed_keys(agent: AgentComponents, log: Log) -> frozenset[bytes]:
    """Empty after a change of the settings, which may have revoked a key."""
    endorsed = await ENDORSED.get(agent)
    return endorsed.keys if endorsed and endorsed.head == log.head else frozenset()


def record_of(cell: str) -> str:
    """Terminated, as the registry reads by prefix."""
    return f"{cell}/"


def _current(log: Log) -> Horizon:
    return Horizon(unix_s(), log.head, frozenset(admin_keys(access_in(log.entries), unix_s())))


async def advance(agent: AgentComponents, cell: str, log: Log, *, upgraded: bool) -> None:
    """Record that this cell is in sync with `cell`."""

    def advanced(old: Horizon | None) -> Horizon:
        if old and (old.head, old.upgraded) == (log.head, upgraded) and abs(unix_s() - old.time_s) < RENEW_S:
            return old
        return replace(_current(log), upgraded=upgraded)

    await HORIZONS.update(agent, record_of(cell), advanced)


async def horizons_s(agent: AgentComponents) -> dict[str, float]:
    """For each other cell; 0 if it has never been in sync."""
    times_s = {HORIZONS.name(it.key): HORIZONS.value(it).time_s for it in await HORIZONS.records(agent)}
    return {cell: times_s.get(record_of(cell), 0.0) for cell in agent.sites.cells if cell != agent.sites.name}


def keys_since(horizon: Horizon, log: Log, at_s: float) -> set[bytes]:
    """The keys that have been an admin's since the horizon, without those that expired before `at_s`."""
    keys, entries = {*horizon.admin_keys, *admin_keys(access_in(log.entries), at_s)}, log.entries
    for signed in (*log.grants, *log.changes):
        if signed.position > horizon.head and is_grant(signed):
            entries = edited(entries, signed.change.edits)
            keys.update(admin_keys(access_in(entries), at_s))
    return keys


async def check_verdict(
    agent: AgentComponents, issuer: str, proof: Proof, purpose: str, payload: bytes, time_s: float
) -> None:
    """Raises `Unauthenticated` unless an admin can have signed the payload in `issuer` at `time_s`."""
    log = (await require_copy(agent)).log
    horizon = await HORIZONS.get(agent, record_of(issuer)) if issuer in agent.sites.others else _current(log)
    horizon = horizon or Horizon(0.0, START, frozenset(admin_keys(access_in(log.base), time_s)))
    at_s = max(time_s, horizon.time_s - BACKDATED_MAX_S)
    keys = keys_since(horizon, log, at_s) | await endorsed_keys(agent, log)
    if not any(proof.matches(key, purpose, payload) for key in keys):
        raise Unauthenticated(f"its credential is unknown, no admin's, or was already revoked in {issuer}")
    if proof.delegation and not at_s < proof.delegation.expires_s:
        raise Unauthenticated("its session had ended")


async def check_admin(
    agent: AgentComponents, proof: Proof, purpose: str, payload: bytes, at_s: float = 0.0
) -> None:
    """Call this before issuing a verdict: root's login outlasts the revocation of its token."""
    copy = await require_copy(agent)
    user, role, _ = verify(
        access_in(copy.log.entries, copy.revoked), proof, purpose, payload, at_s or unix_s()
    )
    if role != Role.GOVERN:
        raise Forbidden(f"{user} is no admin of all sites", hint="luc site login, with an admin's token")

"""Leads a removed cell to the admins' newer keys, which may have signed its recovery or replacement.

A removed cell gets no changes of the settings, because they have secrets such as password hashes.
So a change that makes an admin's key includes an *endorsement*: a second signature, of only the public key.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from contextlib import suppress
from typing import Annotated

import msgspec

from lucos.api.auth.signing import Proof, Signer
from lucos.common.errors import LucError
from lucos.control.components import AgentComponents
from lucos.sites.shared.entries import access_in, admin_keys
from lucos.sites.shared.horizon import ENDORSED, Endorsed, endorsed_keys, horizons_s
from lucos.sites.shared.log import CHANGES_MAX, Entries, Log, Position
from lucos.sites.shared.replica import BACKDATED_MAX_S, is_grant
from lucos.sites.shared.store import require_copy

SERVICE, PURPOSE = "shared.endorsements", "admin keys"
KEYS_MAX = 2 * CHANGES_MAX


class Endorsement(msgspec.Struct, frozen=True, array_like=True):
    """The change after `parent` has given `keys` the role admin."""

    parent: Position
    keys: tuple[Annotated[bytes, msgspec.Meta(max_length=32)], ...]
    proof: Proof


def endorse(log: Log, after: Entries, signer: Signer, now_s: float) -> Endorsement | None:
    known = admin_keys(access_in(log.entries), now_s)
    if keys := tuple(key for key in admin_keys(access_in(after), now_s) if key not in known):
        return Endorsement(log.head, keys, signer.sign(PURPOSE, _signed_bytes(log.head, keys)))
    return None


def _signed_bytes(parent: Position, keys: tuple[bytes, ...]) -> bytes:
    return msgspec.json.encode((parent, keys))


def verified_keys(log: Log, endorsements: Iterable[Endorsement], in_sync_s: float) -> set[bytes]:
    """Ignores the endorsements from before the head, as the log may have revoked their keys."""
    known, found = {*admin_keys(access_in(log.entries), in_sync_s)}, set[bytes]()
    for it in endorsements:
        session, signed = it.proof.delegation, _signed_bytes(it.parent, it.keys)
        if it.parent < log.head or (session and session.expires_s < in_sync_s - BACKDATED_MAX_S):
            continue
        if any(it.proof.matches(key, PURPOSE, signed) for key in known | found):
            found.update(it.keys[: KEYS_MAX - len(found)])
    return found


async def endorsements_since(agent: AgentComponents, _peer: str, known: Position) -> list[Endorsement]:
    log, found = (await require_copy(agent)).log, []
    for signed in (*log.grants, *log.changes):
        if signed.position > known and is_grant(signed):
            with suppress(msgspec.ValidationError):  # the change has none
                found.append(msgspec.convert(signed.change.endorsement, Endorsement))
    return found


async def learn_keys(agent: AgentComponents, cell: str) -> None:
    """A cell that lags or lies takes no key away. After a failure, the caller's next step asks again."""
    with suppress(LucError):
        log = (await require_copy(agent)).log
        told = await agent.sites.call(cell, SERVICE, log.head, list[Endorsement])
        had = await endorsed_keys(agent, log)
        if all(had.issuperset(it.keys) for it in told):
            return
        in_sync_s = max((await horizons_s(agent)).values(), default=0.0)
        keys = await asyncio.to_thread(verified_keys, log, told[:KEYS_MAX], in_sync_s)
        new = Endorsed(log.head, frozenset([*had, *sorted(keys - had)][:KEYS_MAX]))
        await ENDORSED.update(agent, "", lambda _: new)

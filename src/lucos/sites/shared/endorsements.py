"""Leads a removed cell to the admins' newer keys, which may have signed its recovery or replacement.

A removed cell gets no changes of the settings, because they have secrets such as password hashes.
So a change that makes an admin's key includes an *endorsement*: a second signature, of only the public key.
Release 0.4.0 makes none. Its changes that only make tokens have no secret, and serve as endorsements.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from contextlib import suppress
from typing import Annotated, NamedTuple

import msgspec

from lucos.api.auth.signing import Proof, Signer
from lucos.api.web import Role
from lucos.common.errors import LucError
from lucos.control.components import AgentComponents
from lucos.sites.shared.entries import TOKEN, TOKEN_KEY, access_in, admin_keys
from lucos.sites.shared.horizon import ENDORSED, Endorsed, Horizon, endorsed_keys, horizons_s
from lucos.sites.shared.log import CHANGES_MAX, Entries, Log, Position, Signed, edited
from lucos.sites.shared.log import PURPOSE as CHANGE
from lucos.sites.shared.replica import BACKDATED_MAX_S, is_grant
from lucos.sites.shared.store import require_copy

SERVICE, PURPOSE = "shared.endorsements", "admin keys"
KEYS_MAX = 2 * CHANGES_MAX


class Endorsement(NamedTuple):
    """The change after `parent` has given `keys` the role admin."""

    parent: Position
    keys: tuple[Annotated[bytes, msgspec.Meta(max_length=32)], ...]
    proof: Proof


Link = Endorsement | Signed


def endorse(log: Log, after: Entries, signer: Signer, now_s: float) -> Endorsement | None:
    known = admin_keys(access_in(log.entries), now_s)
    if keys := tuple(key for key in admin_keys(access_in(after), now_s) if key not in known):
        return Endorsement(log.head, keys, signer.sign(PURPOSE, _signed_bytes(log.head, keys)))
    return None


def _signed_bytes(parent: Position, keys: tuple[bytes, ...]) -> bytes:
    return msgspec.json.encode((parent, keys))


def _keys_of(link: Link) -> tuple[bytes, ...]:
    if isinstance(link, Endorsement):
        return link.keys
    access = access_in(edited({}, link.change.edits))
    admins = {digest for digest, token in access.tokens.items() if token.role == Role.GOVERN}
    return tuple(key for digest, key in access.token_keys.items() if digest in admins)


def verified_keys(known: Horizon, chain: Iterable[Link]) -> set[bytes]:
    """Ignores the links from before the known head, as the log may have revoked their keys."""
    found = set[bytes]()
    for it in chain:
        if isinstance(it, Endorsement):
            is_new, signed = it.parent >= known.head, (PURPOSE, _signed_bytes(it.parent, it.keys))
        else:
            is_new, signed = it.position > known.head, (CHANGE, it.payload.encode())
        if not (is_new and it.proof) or has_lapsed(it.proof, known.time_s):
            continue
        if any(it.proof.matches(key, *signed) for key in known.admin_keys | found):
            found.update(_keys_of(it)[: KEYS_MAX - len(found)])
    return found


def has_lapsed(proof: Proof, in_sync_s: float) -> bool:
    return bool(proof.delegation and proof.delegation.expires_s < in_sync_s - BACKDATED_MAX_S)


def chain_since(log: Log, known: Position) -> list[Link]:
    chain = list[Link]()
    for signed in (*log.grants, *log.changes):
        if signed.position > known and is_grant(signed):
            try:
                chain.append(msgspec.convert(signed.change.endorsement, Endorsement))
            except msgspec.ValidationError:
                if all(key.startswith((TOKEN, TOKEN_KEY)) for key in signed.change.edits):
                    chain.append(signed)
    return chain


async def endorsements_since(agent: AgentComponents, _peer: str, known: Position) -> list[Link]:
    return chain_since((await require_copy(agent)).log, known)


async def learn_keys(agent: AgentComponents, cell: str) -> None:
    """A cell that lags or lies takes no key away. After a failure, the caller's next step asks again."""
    with suppress(LucError):
        log = (await require_copy(agent)).log
        told = await agent.sites.call(cell, SERVICE, log.head, list[Link])
        had = await endorsed_keys(agent, log)
        if all(had.issuperset(_keys_of(it)) for it in told):
            return
        in_sync_s = max((await horizons_s(agent)).values(), default=0.0)
        known = Horizon(in_sync_s, log.head, frozenset(admin_keys(access_in(log.entries), in_sync_s)))
        keys = await asyncio.to_thread(verified_keys, known, told[:KEYS_MAX])
        new = Endorsed(log.head, frozenset([*had, *sorted(keys - had)][:KEYS_MAX]))
        await ENDORSED.update(agent, "", lambda _: new)

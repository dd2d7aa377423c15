"""Tells the admin of a lost cell that may ignore an order to stop: at the signing, and at its return."""

from __future__ import annotations

import asyncio
from collections.abc import Collection

import msgspec

from lucos.access.site_login import deciding_signer_of
from lucos.control.context import Context
from lucos.registry.table import Table
from lucos.sites.shared.endorsements import chain_since, verified_keys
from lucos.sites.shared.horizon import HORIZONS, record_of
from lucos.sites.shared.store import require_copy

_PURPOSE = "key check"


class Returned(msgspec.Struct, frozen=True):
    """A removed cell has called, and runs `ves` in spite of an order. None: it has not said what it runs."""

    ves: tuple[str, ...] | None


RETURNED = Table("sites/returned/", Returned)
"""By the `record_name` of the cell's number. Silence ends no record, as the cell may be cut off again."""


def signs_with(context: Context, keys: Collection[bytes]) -> bool:
    proof = deciding_signer_of(context).sign(_PURPOSE, b"")
    return any(proof.matches(key, _PURPOSE, b"") for key in keys)


async def warn_if_unfenced(context: Context, lost: str, *, is_final: bool, is_new_order: bool) -> bool:
    """Repeats the check of the lost cell. `is_new_order`: release 0.4.0 ignores it. True after a warning."""
    log, known = (await require_copy(context.agent)).log, await HORIZONS.get(context.agent, record_of(lost))
    advice = "keep its hosts off; if they return, run luc stop VE there as root"
    if known is None:
        why = f"{context.agent.sites.name} does not know its release and its admins"
    elif is_new_order and not known.upgraded:
        why = "it has release 0.4.0"
    else:
        chain = chain_since(log, known.head) if known.upgraded else []
        if signs_with(context, known.admin_keys | await asyncio.to_thread(verified_keys, known, chain)):
            return False
        why = "it may not know your token or password"
        if not is_final:
            advice = "before you confirm, run luc site login with one from before the loss, if any is left"
    await context.warn(lost, f"if {lost} returns, its VMs may run twice, because {why}; {advice}")
    return True

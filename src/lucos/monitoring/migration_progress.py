"""The progress of a live migration, which the web UI polls for."""

from __future__ import annotations

from contextlib import suppress

from lucos.actors import Answer, Ask
from lucos.common.errors import LucError
from lucos.hypervisors.adapters import Guests


class AskProgress(Ask["Progress"], frozen=True):
    """Ask a migration's source host for its progress."""

    vm: str


class Progress(Answer, frozen=True):
    """The share of memory already copied (None: no migration), and the time left (None: unknown)."""

    done_pct: float | None = None
    rate_mibps: float = 0.0
    left_s: float | None = None


async def progress_of(hypervisor: Guests, question: AskProgress) -> Progress:
    with suppress(LucError):  # the VM has just left
        if found := await hypervisor.migration_progress(question.vm):
            return Progress(question.call_id, found.done_pct, found.rate_mibps, found.left_s)
    return Progress(question.call_id)

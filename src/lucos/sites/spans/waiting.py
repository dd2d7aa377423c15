"""Lets a command on a VE that spans sites wait for the work that is in its way."""

from __future__ import annotations

import asyncio
from contextlib import suppress

from lucos.common.clock import now_s
from lucos.control.context import Context
from lucos.control.orders import abort_moves
from lucos.control.queries.trackers import survey_of
from lucos.environments.waiting.obstacles import check_no_checkpoint, check_still
from lucos.environments.waiting.queue import Occupied
from lucos.resources.vm_orders import Wait

SETTLING_S = 60.0
"""The wait for a hand-over without a transfer. After that, it probably needs a host that is down."""


class HandoverWait:
    """One command's wait. If it `goes_first`, it aborts this site's automatic migrations."""

    def __init__(self, context: Context, ve: str, *, goes_first: bool) -> None:
        self._context, self._ve = context, ve
        self._goes_first = goes_first and not context.caller.is_automatic
        self._wait, self._active_s = Wait(now_s()), now_s()

    async def pause(self, vm: str, *, in_handover: bool) -> bool:
        """Pause if the VM is occupied. Returns False if waiting is of no use."""
        survey = await survey_of(self._context.agent, self._ve)
        reason = f"{vm} is migrating between sites"
        try:
            check_still(survey, self._ve, {vm})
            check_no_checkpoint(survey, self._ve, {vm})
        except Occupied as obstacle:
            reason, self._active_s = obstacle.message, now_s()
            if self._goes_first and vm in obstacle.yielding:
                await abort_moves(self._context, obstacle.yielding[vm], [vm])
        else:
            if any(vm in (host.crossing_in or ()) for host in survey.snapshots.values()):
                self._active_s = now_s()
            if not in_handover or now_s() - self._active_s > SETTLING_S:
                return False
        await self._sleep(vm, reason)
        return True

    async def _sleep(self, vm: str, reason: str) -> None:
        context = self._context
        if text := self._wait.report(now_s(), reason):
            await context.progress(vm, text)
        with suppress(TimeoutError):
            async with asyncio.timeout(self._wait.pause_s(now_s())):
                await context.cancellation.asked.wait()
        if context.cancellation.why:
            raise asyncio.CancelledError

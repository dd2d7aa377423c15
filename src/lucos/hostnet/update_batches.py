"""Batches updates that add remote VMs, so that a host does not rewrite its rules for each new VM.

A VM without a forwarding entry is reachable if its host is known: frames are flooded to all hosts of the
network.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable

from msgspec.structs import replace

from lucos.actors.links import Arrange, Segment

GATHER_S = 2.0


class UpdateBatcher:
    """Calls `arrange` for deferred requests, at most `GATHER_S` after the last completed request."""

    def __init__(self, arrange: Callable[[], None]) -> None:
        self._arrange = arrange
        self._begun: Arrange | None = None
        self._until_s = 0.0
        self._timer: asyncio.TimerHandle | None = None

    def can_wait(self, request: Arrange) -> bool:
        left_s = self._until_s - time.monotonic()
        if left_s <= 0 or self._begun is None or not only_adds_vms(self._begun, request):
            return False
        self._timer = self._timer or asyncio.get_running_loop().call_later(left_s, self._arrange)
        return True

    def begin(self, request: Arrange) -> None:
        self.close()
        self._begun, self._until_s = request, 0.0

    def done(self, request: Arrange) -> None:
        if request is self._begun:
            self._until_s = time.monotonic() + GATHER_S

    def close(self) -> None:
        if self._timer:
            self._timer.cancel()
        self._timer = None


def only_adds_vms(old: Arrange, new: Arrange) -> bool:
    """Whether `new` differs only by further VMs on hosts that have some in `old`."""
    same = replace(old, call_id=new.call_id, segments=new.segments) == new
    return (
        same and len(old.segments) == len(new.segments) and all(map(_only_adds, old.segments, new.segments))
    )


def _only_adds(old: Segment, new: Segment) -> bool:
    return (
        replace(old, neighbours=new.neighbours) == new
        and {*old.neighbours} <= {*new.neighbours}
        and {vm.host for vm in old.neighbours} == {vm.host for vm in new.neighbours}
    )

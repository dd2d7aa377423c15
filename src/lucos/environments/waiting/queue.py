"""The requests that wait on one host.

1. A workflow that meets other work raises `Occupied`, before it has changed anything.
2. The queue reports that work, and aborts the automatic migrations that are in a user's way.
3. It repeats the workflow until that gets through. No lock is held meanwhile, so failovers proceed.
4. Requests that wait for the same work continue in the order of their arrival, users first.
5. A cancelled request leaves the queue.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection, Mapping
from dataclasses import dataclass
from itertools import product, takewhile
from math import inf
from typing import TypeVar

from lucos.actors import Calls, Reply, World, address
from lucos.common.errors import Busy, Refused
from lucos.model import Migrate
from lucos.model.events import EventKind
from lucos.resources.messages import HOST, Execute
from lucos.resources.vm_orders import Wait

WAITING_MAX = 1000
# A request that has worked for this long has its lock or has sent its order. The next request may then try.
HEAD_START_S = 5.0

T = TypeVar("T")


class Occupied(Refused):
    """Other work is using the VE or VM `subject`. `yielding` has the VMs whose migrations may be aborted."""

    def __init__(
        self, subject: str, message: str, *, hint: str = "", yielding: Mapping[str, str] = {}
    ) -> None:
        super().__init__(message, hint=hint)
        self.subject, self.yielding = subject, yielding


class Withdrawn(Busy):
    """The request was cancelled while it waited."""


class Ticket:
    """A request that may wait. An `automatic` one aborts nothing. An `urgent` one overtakes the others.

    `switches` has the VE or the VMs whose power state it changes. Such requests keep their order.
    """

    def __init__(self, *, automatic: bool, urgent: bool, switches: Collection[str]) -> None:
        self.automatic, self.urgent, self.switches = automatic, urgent, switches
        self.withdrawn = False
        self.waited_s = 0.0
        self._wake: Callable[[], None] = lambda: None

    def follows(self, earlier: Ticket) -> bool:
        pairs = product(self.switches, earlier.switches)
        return not self.urgent and any(f"{a}.".startswith(f"{b}.") or b.startswith(f"{a}.") for a, b in pairs)

    def withdraw(self) -> None:
        self.withdrawn = True
        self._wake()

    def pause(self, calls: Calls, delay_s: float) -> Reply[None]:
        """Sleep for `delay_s`, or until the request is withdrawn."""

        def begin(then: Callable[[None], None]) -> None:
            call_id = calls.after(0.0 if self.withdrawn else delay_s, then)
            self._wake = lambda: calls.give_up(call_id)

        return Reply(begin)


@dataclass(eq=False)
class _Waiter:
    ticket: Ticket
    obstacle: Occupied
    ahead_until_s: float = inf


class RequestQueue:
    def __init__(self, world: World, calls: Calls) -> None:
        self._world, self._calls = world, calls
        self._waiters: list[_Waiter] = []

    async def run(
        self, ticket: Ticket, attempt: Callable[[], Awaitable[T]], recheck: Callable[[str], Awaitable[None]]
    ) -> T:
        """Repeat `attempt` while it raises `Occupied`. `recheck` gets the subject before each repetition."""
        wait = Wait(self._world.now_s())
        try:
            for earlier in takewhile(lambda each: each.ticket is not ticket, self._waiters):
                if earlier.ahead_until_s == inf and ticket.follows(earlier.ticket):
                    raise earlier.obstacle
            return await attempt()
        except Occupied as obstacle:
            waiter = _Waiter(ticket, obstacle)
        if len(self._waiters) >= WAITING_MAX:
            text = f"{waiter.obstacle.message}, and {WAITING_MAX} requests wait on {self._world.node} already"
            raise Refused(text, hint="luc operation ls lists them")
        self._waiters.append(waiter)
        try:
            while True:
                await self._await_turn(waiter, wait)
                try:
                    await recheck(waiter.obstacle.subject)
                    return await attempt()
                except Occupied as obstacle:
                    waiter.obstacle, waiter.ahead_until_s = obstacle, inf
        finally:
            self._waiters.remove(waiter)

    async def _await_turn(self, waiter: _Waiter, wait: Wait) -> None:
        world, ticket, obstacle = self._world, waiter.ticket, waiter.obstacle
        if not (ticket.automatic or ticket.withdrawn):
            for vm, node in obstacle.yielding.items():
                world.send(address(node, HOST), Execute(0, Migrate(vm, node, node), "a command goes first"))
        while True:
            if text := wait.report(world.now_s(), obstacle.in_full):
                world.emit(EventKind.VM_PROGRESS, obstacle.subject, text)
            await ticket.pause(self._calls, wait.pause_s(world.now_s()))
            if ticket.withdrawn:
                raise Withdrawn(f"cancelled while {obstacle.message}")
            if ticket.urgent or not self._is_behind(waiter):
                ticket.waited_s = world.now_s() - wait.began_s
                waiter.ahead_until_s = world.now_s() + HEAD_START_S
                return

    def _is_behind(self, waiter: _Waiter) -> bool:
        line = sorted(self._waiters, key=lambda each: each.ticket.automatic)
        return any(
            other.obstacle.message == waiter.obstacle.message and other.ahead_until_s > self._world.now_s()
            for other in takewhile(lambda each: each is not waiter, line)
        )

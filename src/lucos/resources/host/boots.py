"""The guests that boot on a host. A host that is back from a power cut starts only a few at a time.

Guests are asked whether they are up only while somebody waits for that.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from functools import partial

from lucos.actors import Calls, World, perform
from lucos.actors.ports import HYPERVISOR, Ping, Pinged
from lucos.model import Boot, Resume, VmState
from lucos.resources.host.inventory import Inventory
from lucos.resources.messages import Execute, Turn

BOOT_S = 60.0
"""A guest that does not answer, as it runs no agent, counts as up after this time."""
RECOVERY_S = 600.0
"""For so long after its own last VM, a host that is back also starts those of other hosts in turn."""
ASK_S = 1.0
_ANSWER_S = 20.0


def at_once_for(cpu_pct: float) -> int:
    """One guest for two cores, and at least four."""
    return max(4, round(cpu_pct / 200))


class Boots:
    """Part of the host actor. With `at_once` 0 it does nothing."""

    def __init__(self, world: World, calls: Calls, inventory: Inventory, at_once: int) -> None:
        self._world = world
        self._calls = calls
        self._inventory = inventory
        self._at_once = at_once
        self._up_by_s: dict[str, float] = {}
        self._asked: set[str] = set()
        self._starting: set[str] = set()
        self._queue: dict[str, Callable[[], bool]] = {}
        self._recovers_until_s: float | None = None

    def booting(self) -> tuple[str, ...]:
        now_s = self._world.now_s()
        self._up_by_s = {vm: by_s for vm, by_s in self._up_by_s.items() if by_s > now_s}
        return tuple(self._up_by_s)

    def look(self) -> None:
        """The first reading shows whether the host is back: then all of its VMs sleep."""
        if self._at_once and self._recovers_until_s is None:
            back = {sample.state for sample in self._inventory.samples()} == {VmState.SLEEPING}
            self._recovers_until_s = self._world.now_s() + RECOVERY_S if back else 0.0

    def paces(self, order: Execute) -> bool:
        """Whether the order must take its turn. What a user or a scheduler orders never does."""
        if not self._at_once or order.by or not isinstance(order.action, Boot | Resume):
            return False
        if order.returns:
            self._recovers_until_s = self._world.now_s() + RECOVERY_S
        return (order.returns or order.rest) and self.recovers()

    def recovers(self) -> bool:
        return self._world.now_s() < (self._recovers_until_s or 0.0)

    def take_turn(self, vm: str, start: Callable[[], bool]) -> None:
        """Call `start` when few enough guests boot. If that returns True, `finished` must follow."""
        self._queue[vm] = start
        self._go_on()

    def offer_turn(self, call_id: int, sender: str) -> None:
        def answer() -> bool:
            count = self._at_once - len({*self.booting(), *self._starting} - {sender})
            self._world.send(sender, Turn(call_id, count))
            return False

        self.take_turn(sender, answer)

    def finished(self, order: Execute, *, ok: bool) -> None:
        if self._at_once and isinstance(order.action, Boot | Resume):
            self._starting.discard(order.action.vm)
            if ok:
                self._up_by_s[order.action.vm] = self._world.now_s() + BOOT_S
            self._go_on()

    def check(self, vms: Iterable[str]) -> None:
        """Ask these guests until they are up."""
        for vm in vms:
            if vm in self._up_by_s and vm not in self._asked:
                self._asked.add(vm)
                perform(self._ask(vm))

    def _go_on(self) -> None:
        while len({*self.booting(), *self._starting}) < self._at_once and self._queue:
            vm = next(iter(self._queue))
            self._starting.add(vm)
            if not self._queue.pop(vm)():
                self._starting.discard(vm)
        if self._queue:
            self.check(self.booting())

    async def _ask(self, vm: str) -> None:
        while True:
            await self._calls.pause(ASK_S)
            sample = self._inventory.get(vm)
            if sample is None or sample.state is VmState.PAUSED or vm not in self.booting():
                break
            ping: Pinged | None = await self._calls.reply(HYPERVISOR, partial(Ping, vm=vm), _ANSWER_S)
            if ping and ping.ok and ping.port:
                break
        self._asked.discard(vm)
        self._up_by_s.pop(vm, None)
        self._go_on()

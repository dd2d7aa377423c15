"""Limits concurrent boots: after a power cut, a host starts only a few guests at a time.

Guests are polled only while another start waits for them.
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
"""How long after restarting its last own VM a recovered host also throttles the VMs of other hosts."""
ASK_S = 1.0
_ANSWER_S = 20.0


def at_once_for(cpu_pct: float) -> int:
    """The default limit on concurrent boots: one per two cores, and at least four."""
    return max(4, round(cpu_pct / 200))


class Boots:
    """The host actor's boot queue, which allows `at_once` concurrent boots. 0 disables it."""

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

    def poll(self) -> None:
        """Detect a host restart from the first reading, in which all VMs are then suspended."""
        if self._at_once and self._recovers_until_s is None:
            back = {sample.state for sample in self._inventory.samples()} == {VmState.SLEEPING}
            self._recovers_until_s = self._world.now_s() + RECOVERY_S if back else 0.0

    def paces(self, order: Execute) -> bool:
        """Whether the order must wait in the boot queue. Orders from users and schedulers never do."""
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

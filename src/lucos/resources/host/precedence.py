"""Decides between an order and the work that is under way on its VM. The user goes first."""

from __future__ import annotations

from lucos.actors import World
from lucos.actors.message import actor_of
from lucos.actors.ports import HYPERVISOR, AbortMigration, Checkpoint, CutPower, Hold, RunCommand
from lucos.common.errors import ErrorKind
from lucos.model import Kill, Migrate, Pause, Shutdown, Suspend
from lucos.resources.host.actions_in_flight import Flights
from lucos.resources.host.inventory import Inventory
from lucos.resources.host.orders import Order, vm_of
from lucos.resources.messages import ENVIRONMENTS, Execute, Executed
from lucos.resources.vm_orders import PAUSE_MAX_S

# After an aborted migration, no automatic one starts until the waiting command has tried again.
YIELD_S = 2 * PAUSE_MAX_S


class Precedence:
    def __init__(self, world: World, inventory: Inventory, flights: Flights) -> None:
        self._world = world
        self._inventory = inventory
        self._flights = flights
        self._yielded_s: dict[str, float] = {}

    def interrupts(self, order: Execute) -> bool:
        """Whether the order aborts a transfer, as it cancels the migration or cannot wait for hours."""
        action, flight = order.action, self._flights.get(order.action.vm)
        if flight is None or order.partition:
            return False
        if isinstance(action, Kill):
            return flight.what in ("suspend", "resume", "migrate")
        if isinstance(action, Migrate):
            return flight.what == "migrate" and action.destination == self._world.node
        return isinstance(action, Shutdown | Pause) and (flight.long or flight.automatic)

    def abort(self, vm: str, why: str) -> None:
        flight = self._flights[vm]
        flight.aborted = flight.aborted or why
        self._world.send(HYPERVISOR, AbortMigration(vm))

    def yielded(self, vm: str) -> None:
        now_s = self._world.now_s()
        self._yielded_s = {each: at_s for each, at_s in self._yielded_s.items() if now_s < at_s + YIELD_S}
        self._yielded_s[vm] = now_s

    def defers(self, order: Order | Execute, sender: str) -> bool:
        """Answer `busy` if other work is in the order's way. An automatic migration is aborted for it."""
        vm = vm_of(order)
        if not (work := self._work_before(order, vm)):
            return False
        flight = self._flights.get(vm)
        of_command = not order.automatic if isinstance(order, Execute) else not isinstance(order, Hold)
        # A workflow holds its VE's lock, which failovers need. So it does not even wait for a drain.
        may_wait = self._inventory.node.draining and actor_of(sender) != ENVIRONMENTS
        if flight and flight.automatic and of_command and not may_wait:
            self.abort(vm, "a command goes first")
        self._world.send(sender, Executed(order.call_id, False, f"{vm} {work}", ErrorKind.REFUSED, busy=True))
        return True

    def _work_before(self, order: Order | Execute, vm: str) -> str:
        flight, sample = self._flights.get(vm), self._inventory.get(vm)
        if isinstance(order, RunCommand | CutPower):
            return ""
        if isinstance(order, Hold | Checkpoint) and flight and "/" in flight.destination:
            return ""  # the hypervisor takes checkpoints while disks cross to another site
        if isinstance(order, Checkpoint) and order.hold:
            return ""  # the VM is held for it
        if flight and flight.destination:
            return f"is migrating to {flight.destination}"
        if flight:
            return f"is busy: {flight.what} is under way"
        if isinstance(order, Execute) and order.brings:
            return ""
        if vm in self._inventory.reservations and (sample is None or sample.incoming):
            return f"is migrating to {self._world.node}"
        if isinstance(order, Execute) and isinstance(order.action, Migrate | Suspend):
            if doing := self._flights.doing(vm):
                return f"is busy: {doing} is under way"
            if (
                order.automatic
                and vm in self._yielded_s
                and self._world.now_s() < self._yielded_s[vm] + YIELD_S
            ):
                return "is kept here for a command" if isinstance(order.action, Migrate) else ""
        return ""

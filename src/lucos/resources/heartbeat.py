"""Heartbeats of guests. The host ends a guest that has answered before and then stops answering."""

from __future__ import annotations

from collections.abc import Container
from functools import partial

from lucos.actors import Calls, Reminder, World
from lucos.actors.ports import HYPERVISOR, Performed, Ping
from lucos.model import VmState
from lucos.resources.custody import end_here
from lucos.resources.inventory import Inventory

MISSED_MAX = 3
BEAT_MIN_S = 0.1


class Pulse(Reminder, frozen=True):
    """Timer of the host actor: ping this guest."""

    vm: str


class Heartbeats:
    """Part of the host actor, which passes `Pulse`s on. VMs in `flights` have an action under way."""

    def __init__(self, world: World, calls: Calls, inventory: Inventory, flights: Container[str]) -> None:
        self._world = world
        self._calls = calls
        self._inventory = inventory
        self._flights = flights
        self._missed: dict[str, int] = {}  # -1: never answered, and may not support pings
        self._hung: set[str] = set()  # VMs being killed for missed pings

    def look(self) -> None:
        """Start pinging new VMs. Called after each reading of the inventory."""
        for sample in self._inventory.present() if self._inventory.traits.beating else ():
            if sample.spec.heartbeat_s and sample.spec.id not in self._missed:
                self._missed[sample.spec.id] = -1
                self._world.after(max(sample.spec.heartbeat_s, BEAT_MIN_S), Pulse(sample.spec.id))

    def changed(self, vm: str, change: str) -> str:
        """Reset a guest that ended or rebooted. Returns "crashed" if it was killed as hung."""
        if change not in ("left", "stopped", "crashed", "rebooted"):
            return ""
        if vm in self._missed:
            self._missed[vm] = -1
        if vm not in self._hung:
            return ""
        self._hung.discard(vm)
        return "crashed"

    def beat(self, vm: str) -> None:
        sample = self._inventory.get(vm)
        if sample is None or not sample.spec.heartbeat_s:
            self._missed.pop(vm, None)
            return
        self._world.after(max(sample.spec.heartbeat_s, BEAT_MIN_S), Pulse(vm))
        if sample.state is VmState.RUNNING and vm not in self._flights and not sample.migrating:
            ping = partial(Ping, vm=vm)
            self._calls.ask(HYPERVISOR, ping, sample.spec.heartbeat_s, partial(self._answered, vm))

    def _answered(self, vm: str, answer: Performed | None) -> None:
        if vm not in self._missed or vm in self._flights:
            return
        if answer is not None and answer.ok:
            self._missed[vm] = 0
        elif self._missed[vm] >= 0:
            self._missed[vm] += 1
            if self._missed[vm] >= MISSED_MAX:
                self._hung.add(vm)
                self._world.emit("vm.hung", vm, f"did not answer {MISSED_MAX} times in a row, and is ended")
                end_here(self._world, self._calls, vm)

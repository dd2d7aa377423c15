"""The actions in flight on a host, and the partitions that ordered them."""

from __future__ import annotations

import msgspec

from lucos.resources.host.inventory import Inventory
from lucos.resources.messages import Executed

ANSWERS_KEPT = 256

Order = tuple[str, int]
"""Who ordered an action, and the id of that call."""


class Flight(msgspec.Struct):
    """An action in progress on a VM of this host. `partition` is "" if no partition ordered it.

    `long`: a migration that copies large disks, which may take hours. `automatic`: a migration that no user
    asked for. `aborted`: why the action is being aborted.
    """

    what: str
    partition: str
    destination: str = ""
    order: Order = ("", 0)
    brings: bool = False
    long: bool = False
    automatic: bool = False
    aborted: str = ""
    probing: bool = False  # a question to the destination is unanswered


class Flights(dict[str, Flight]):
    """At most one action per VM. `answers` keeps recent answers, since senders repeat unanswered orders.

    `reboots` and `checkpoints` track those orders separately, as they change neither a VM's host nor its
    state. `departed` has the destinations of the VMs that have recently migrated away.
    """

    def __init__(self) -> None:
        super().__init__()
        self.answers: dict[Order, Executed] = {}
        self.reboots: dict[str, Flight] = {}
        self.checkpoints: dict[str, Flight] = {}
        self.departed: dict[str, str] = {}

    def doing(self, vm: str) -> str:
        flight = self.get(vm) or self.reboots.get(vm) or self.checkpoints.get(vm)
        return flight.what if flight else ""

    def keep(self, order: Order, answer: Executed) -> None:
        self.answers[order] = answer
        if len(self.answers) > ANSWERS_KEPT:
            del self.answers[next(iter(self.answers))]

    def depart(self, vm: str, destination: str) -> None:
        self.departed[vm] = destination
        if len(self.departed) > ANSWERS_KEPT:
            del self.departed[next(iter(self.departed))]

    def counts(self, inventory: Inventory) -> dict[str, int]:
        """Count actions and incoming VMs by partition; "" counts those without a partition."""
        counts: dict[str, int] = {}
        reservations = inventory.reservations
        for flight in self.values():
            counts[flight.partition] = counts.get(flight.partition, 0) + 1
        for reservation in reservations.values():
            counts[reservation.partition] = counts.get(reservation.partition, 0) + 1
        # Migrations begun before this agent was restarted are known only by the hypervisor.
        for s in inventory.traits.moving:
            if (s.incoming and s.spec.id not in reservations) or (s.migrating and s.spec.id not in self):
                counts[""] = counts.get("", 0) + 1
        return counts

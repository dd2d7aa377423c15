"""Builds a host's reports: all its VMs, or only its free capacity."""

from __future__ import annotations

from msgspec import UNSET

from lucos.actors import Answer, Ask, Reminder
from lucos.actors.ports import VmSample
from lucos.model.energy import PowerDraw, WattsSource
from lucos.model.vm.pools import PoolRow
from lucos.resources.host.actions_in_flight import Flights
from lucos.resources.host.boots import Boots
from lucos.resources.host.guest_heartbeat import Heartbeats
from lucos.resources.host.inventory import Inventory
from lucos.resources.host.symptoms import Space
from lucos.resources.leases import Leases
from lucos.resources.load.violations import Monitor
from lucos.resources.messages import Snapshot, VmView


class AskRoom(Ask["Room"], frozen=True):
    """Ask the host actor for its CPU capacity and load."""


class Room(Answer, frozen=True):
    """The VMs of the host want `load_pct`, and may use `capacity_pct`."""

    capacity_pct: float
    load_pct: float


class PowerMeasured(Reminder, frozen=True):
    """The host's power, and the energy that it has used since the agent started."""

    draw: PowerDraw
    used_j: dict[WattsSource, float]


class AskLastSample(Reminder, Ask["LastSample"], frozen=True):
    """Ask the local host actor for its cached hypervisor reading."""


class LastSample(Reminder, Answer, frozen=True):
    """A snapshot with its VMs' counters (`vms`), read from the hypervisor `age_s` ago."""

    snapshot: Snapshot
    vms: tuple[VmSample, ...]
    age_s: float
    drives: tuple[Space, ...]
    pools: tuple[PoolRow, ...] = ()
    power: PowerMeasured | None = None


class Snapshots:
    """Builds the host actor's state reports."""

    def __init__(
        self,
        inventory: Inventory,
        flights: Flights,
        monitor: Monitor,
        leases: Leases,
        heartbeats: Heartbeats,
        boots: Boots,
        tracks: bool,
    ) -> None:
        self._boots = boots
        self._tracks = tracks
        self._inventory = inventory
        self._flights = flights
        self._monitor = monitor
        self._leases = leases
        self._heartbeats = heartbeats
        self.drives: tuple[Space, ...] = ()
        self.power: PowerMeasured | None = None

    def last_sample(self, call_id: int, now_s: float, sampled_s: float) -> LastSample:
        vms = tuple(self._inventory.present())
        return LastSample(
            call_id,
            self.take(0, now_s, ""),
            vms,
            now_s - sampled_s,
            self.drives,
            self._inventory.drive.pools,
            self.power,
        )

    def available(self, call_id: int, now_s: float) -> Room:
        inventory = self._inventory
        capacity = inventory.capacity() if inventory.ruled else inventory.node.capacity
        load_pct = inventory.load(now_s).cpu_pct
        if inventory.node.kept_terms.takes_none:
            return Room(call_id, min(capacity.cpu_pct, load_pct), load_pct)
        return Room(call_id, capacity.cpu_pct, load_pct)

    def take(self, call_id: int, now_s: float, granted: str) -> Snapshot:
        inventory, flights, parked = self._inventory, self._flights, self._monitor.parked
        views = []
        for sample in inventory.samples():
            if not sample.incoming:
                spec = sample.spec
                view = VmView(
                    inventory.instance(sample, now_s),
                    inventory.demands.of(spec.id, now_s)[1],
                    sample.workload or spec.workload,
                    flights[spec.id].destination if flights and spec.id in flights else "",
                    spec.id in parked,
                    spec.leased and not self._leases.holds(spec.id),
                    sample.trouble,
                    flights.doing(spec.id) if flights or flights.reboots or flights.checkpoints else "",
                    no_heartbeat=self._heartbeats.note(spec.id),
                    at_risk=inventory.drive.at_risk(spec.id),
                    caveat=inventory.drive.caveat(spec.id),
                    replicas=tuple(inventory.drive.replicas_mib(spec.id)),
                    cause=sample.cause if sample.trouble else UNSET,
                    automatic=(spec.id in flights and flights[spec.id].automatic) or UNSET,
                )
                views.append(view)
        crossing_in = tuple(spec.id for spec in inventory.crossing_in())
        return Snapshot(
            call_id,
            inventory.reported_node(),
            tuple(views),
            inventory.reserved(),
            sum(flights.counts(inventory).values()),
            self._monitor.violation,
            granted,
            tuple(sorted((*inventory.reservations, *crossing_in))),
            inventory.others.used,
            inventory.others.vms,
            tuple(vm for vm, flight in flights.items() if flight.brings) if flights else (),
            self._tracks,
            self._boots.booting() or UNSET,
            self._boots.recovers() or UNSET,
            redundancy=inventory.drive.redundancy,
            crossing_in=crossing_in or UNSET,
            power=self.power.draw if self.power else UNSET,
        )

"""The host actor: monitors this host's VMs, admits new ones and carries out all actions on them.

A VM has at most one action in flight. The hypervisor is the only record of what runs here, so a restarted
agent finds the VMs again.
"""

from __future__ import annotations

from collections import ChainMap
from collections.abc import Callable
from functools import partial
from typing import Any

import msgspec
from msgspec.structs import replace

from lucos.actors import Actor, Calls, Message, Reminder, UnderWay, World, address, perform
from lucos.actors.attribution import on_behalf
from lucos.actors.crossing import ContinueVm, SendVm
from lucos.actors.disks import Attachment
from lucos.actors.message import actor_of, node_of
from lucos.actors.ports import (
    HYPERVISOR,
    AbortMigration,
    DomainChanged,
    LetGo,
    Perform,
    Performed,
    Ping,
    RenewHold,
    Sample,
    Sampled,
    Subscribe,
)
from lucos.actors.world import Timer
from lucos.common.errors import ErrorKind
from lucos.common.plain import amount
from lucos.model import (
    Boot,
    BootNode,
    Kill,
    Migrate,
    Node,
    Pause,
    Resources,
    Resume,
    Shutdown,
    ShutdownNode,
    Suspend,
    Unpause,
    VmSpec,
    VmState,
)
from lucos.model.events import EventKind
from lucos.model.migration_cost import copied_by_pool, move_cost
from lucos.model.vm.volume import memory_volume
from lucos.networks.messages import NETWORKS, MigratedAway
from lucos.resources.cpu_models import Platforms
from lucos.resources.host.actions_in_flight import Flight, Flights
from lucos.resources.host.admission import Admission
from lucos.resources.host.boots import Boots
from lucos.resources.host.conditions import Conditions
from lucos.resources.host.guest_heartbeat import Heartbeats, Pulse
from lucos.resources.host.incidents import Risks, report_change
from lucos.resources.host.inventory import Inventory
from lucos.resources.host.kills import Kills
from lucos.resources.host.memory_pressure import MemoryPressure
from lucos.resources.host.orders import Order, Orders
from lucos.resources.host.precedence import Precedence
from lucos.resources.host.preparations import Preparations
from lucos.resources.host.settings import HostSettings
from lucos.resources.host.snapshots import AskLastSample, AskRoom, PowerMeasured, Room, Snapshots
from lucos.resources.host.symptoms import Probed
from lucos.resources.host.terms import GraceOver, HostTerms
from lucos.resources.leases import Beat, Leases
from lucos.resources.load.demand import GuestLoads
from lucos.resources.load.violations import Monitor
from lucos.resources.messages import (
    ENVIRONMENTS,
    HOST,
    SCHEDULER,
    VOLUME_MANAGER,
    AskTurn,
    Cause,
    CheckBoots,
    CheckClaim,
    DriveMeasured,
    EndVm,
    Execute,
    Executed,
    Granted,
    InFlight,
    LansChanged,
    NewTerms,
    PoolsMeasured,
    Prolong,
    Purpose,
    RemindMe,
    ReservationLapsed,
    Reserve,
    Reserved,
    SetDraining,
    StepAside,
    SteppedAside,
    TakeSnapshot,
    Unreserve,
    VolumesChanged,
    VolumesPrepared,
)

# Extra time around an action: admission, libvirt's own calls, an abort.
MARGIN_S = 30.0
# A reservation ends when its source reports no progress for this long.
RESERVATION_S = 20.0
# A migration is aborted when the agent of its destination is silent for this long.
DESTINATION_SILENCE_S = 45.0
_ENDINGS = ("kill", "shutdown")


class Tick(Reminder, frozen=True):
    pass


class Ticks:
    """At most one `Tick` is pending. The first comes at once."""

    def __init__(self, world: World, period_s: float) -> None:
        self._world = world
        self._period_s = period_s
        self._timer: Timer = world.after(0.0, Tick())
        self._soon = True

    def came(self) -> None:
        self._soon = False

    def after(self, delay_s: float = 0.0) -> None:
        """Schedule the next tick after `delay_s`, or within a period if that is longer."""
        soon = delay_s <= self._period_s
        if not (soon and self._soon):
            self._timer.cancel()
            self._timer, self._soon = self._world.after(max(delay_s, self._period_s), Tick()), soon


class Host(Actor):
    def __init__(self, world: World, settings: HostSettings) -> None:
        super().__init__(world)
        self._settings = settings
        self._calls = Calls(world)
        self._flights = Flights()
        self._reservations: dict[str, Callable[[int], Reserve]] = {}  # granted to VMs that move away
        self._urgent: dict[str, tuple[Execute, str]] = {}  # orders that wait for the abort of a migration
        self._reported: dict[str, int] | None = None
        node = Node(world.node, settings.capacity, settings.site, platform=settings.platform)
        if settings.witness:
            node = Node(world.node, Resources(), settings.site, witness=True)
        self._inventory = Inventory(node, settings.room, settings.memory_overcommit)
        self._precedence = Precedence(world, self._inventory, self._flights)
        self._platforms = Platforms(self._calls, node)
        self._monitor = Monitor(world, self._inventory, settings.monitor)
        self._preparations = Preparations(world, self._calls, has_volumes=settings.volumes)
        self._leases = Leases(
            world,
            self._calls,
            self._inventory,
            self._flights,
            settings.lease,
            self._preparations.recheck_volumes,
        )
        self._orders = Orders(
            world, self._calls, self._inventory, self._leases, self._flights, self._preparations
        )
        # A guest that reboots, or is saved, may be silent for long. The hypervisor excuses a held one.
        busy = ChainMap(self._flights, self._flights.reboots)
        self._kills = Kills(world, self._calls, self._inventory)
        self._heartbeats = Heartbeats(world, self._calls, self._inventory, busy, self._kills)
        self._terms = HostTerms(world, self._calls, self._inventory, kept=settings.rules)
        self._admission = Admission(
            world, self._calls, self._inventory, self._flights, self._leases, self._preparations, self._terms
        )
        self._boots = Boots(world, self._calls, self._inventory, settings.boots_at_once)
        self._sampled_s = world.now_s()
        self._snapshots = Snapshots(
            self._inventory,
            self._flights,
            self._monitor,
            self._leases,
            self._heartbeats,
            self._boots,
            settings.volumes,
        )
        self._risks = Risks(world)
        self._conditions = Conditions(world, moves=settings.evicts)
        self._pressure = MemoryPressure(world, self._inventory)
        self._asked = Sample(0)
        self._reading = False
        world.send(HYPERVISOR, Subscribe())
        self._ticks = Ticks(world, settings.period_s)

    def receive(self, message: Message, sender: str) -> None:
        if self._calls.settle(message):
            return
        match message:
            case Sampled(call_id=call_id) if call_id == self._asked.call_id:
                self._sampled(message)
                self._wait()
            case Beat():
                self._leases.beat()
                self._watch_arrivals()
            case Tick() if self._settings.notices:
                self._ticks.came()
                self._monitor.quiet = False
                self._inventory.expire(self.world.now_s())
                self._poll()
                self._report_flights()
                self._wait()
            case Tick():
                self.world.after(self._settings.period_s, Tick())
                if not self._reading:
                    self._reading = True
                    self._calls.ask(HYPERVISOR, Sample, 10.0, self._read)
            case RemindMe(after_s=after_s):
                if self._settings.notices and self._monitor.steady and not self._inventory.awaited():
                    self._ticks.after(after_s)
                    self._monitor.quiet = True
            case Granted(partition=partition):
                self._admission.granted = partition
            case DomainChanged():
                self._domain_changed(message)
            case DriveMeasured():
                self._inventory.drive.measured(message, self._inventory.coming_mib())
                self._risks.tell(message, self._inventory)
                for vm, why in message.failing_over.items():
                    self._kills.fail(vm, f"{why}, so it restarts from its replica")
            case PoolsMeasured():
                if self._inventory.drive.pools_measured(message.pools, self._inventory.coming_by_pool()):
                    self.world.send(VOLUME_MANAGER, VolumesChanged())
            case Probed():
                self._inventory.conditions = self._conditions.take(message, self._inventory.drive.pools)
                self._snapshots.drives = message.drives
                self._inventory.drive.probed(message.redundancy)
                resized = self._inventory.limit_memory(self._pressure.limit_mib(message.memory))
                if resized and self._settings.notices:
                    self._ticks.after()
            case PowerMeasured():
                self._snapshots.power = message
            case LansChanged(lans=lans):
                platform = replace(self._inventory.node.platform, lans=lans)
                self._inventory.node = replace(self._inventory.node, platform=platform)
            case GuestLoads():
                self._inventory.demands.reported(message, self.world.now_s())
            case NewTerms() | GraceOver():
                self._terms.take(message)
                if self._settings.notices:
                    self._ticks.after()
            case EndVm(vm=vm):
                self._kills.end(vm)
            case CheckClaim(vm=vm):
                self._leases.check(vm)
            case AskTurn(call_id=call_id):
                self._boots.offer_turn(call_id, sender)
            case CheckBoots(vms=vms):
                self._boots.check(vms)
            case Ping():
                self._heartbeats.forward(message, sender)
            case Pulse(vm=vm):
                self._heartbeats.beat(vm)
            case TakeSnapshot(call_id=call_id):
                self.world.send(
                    sender, self._snapshots.take(call_id, self.world.now_s(), self._admission.granted)
                )
            case AskLastSample(call_id=call_id):
                self.world.send(
                    sender, self._snapshots.last_sample(call_id, self.world.now_s(), self._sampled_s)
                )
            case AskRoom(call_id=call_id):
                self.world.send(sender, self._snapshots.available(call_id, self.world.now_s()))
            case Execute():
                self._execute(message, sender)
            case SendVm():
                self._send_to_site(message, sender)
            case Reserve():
                self._reserve(message, sender)
                if self._settings.notices and (self._preparations.has_volumes or message.spec.interface):
                    self._ticks.after()  # no reading comes if the VM does not, and the reservation must end
            case Prolong(vm=vm, lease_s=lease_s) if vm in self._inventory.reservations:
                self._inventory.prolong(vm, self.world.now_s() + lease_s)
            case Prolong(vm=vm) if self._inventory.get(vm) is None:
                self.world.send(sender, ReservationLapsed(vm))
            case ReservationLapsed(vm=vm):
                self._reserve_again(vm, node_of(sender))
            case Unreserve(vm=vm):
                if self._inventory.reservations.pop(vm, None):
                    self._leases.ended(vm)
                    self._report_flights()
            case SetDraining():
                self._set_draining(message, sender)
            case StepAside(call_id=call_id):
                self._take_long_lease(call_id, sender)
            case _ if isinstance(message, Order):
                if not self._precedence.defers(message, sender):
                    self._orders.take(message, sender)
            case LetGo() | RenewHold():
                self.world.send(HYPERVISOR, message)
            case _:
                pass

    @property
    def violation(self) -> str:
        """The host's current violation; "" if there is none."""
        return self._monitor.violation

    # --- monitoring ----------------------------------------------------------------------------------

    def _read(self, answer: Sampled | None) -> None:
        self._reading = False
        self._sampled(answer)

    def _sampled(self, answer: Sampled | None) -> None:
        if answer is None or answer.error:
            why = "the hypervisor did not answer in time" if answer is None else answer.error
            self.world.emit(EventKind.HYPERVISOR_SILENT, self.world.node, why)
            return
        self._sampled_s = self.world.now_s()
        self._inventory.update(answer, self._sampled_s)
        self._leases.poll()
        self._platforms.tell()
        self._heartbeats.poll()
        self._boots.poll()
        self._poll()
        self._report_flights()

    def _watch_arrivals(self) -> None:
        """A leased VM whose source is silent names this host as an owner, which blocks its failover."""
        now_s = self.world.now_s()
        for vm, reservation in self._inventory.reservations.items():
            if reservation.spec.leased and not self._leases.lasts:  # this host is the one that is cut off
                self._inventory.prolong(vm, now_s + RESERVATION_S)
            elif reservation.spec.leased and reservation.expires_s < now_s:
                self.world.send(HYPERVISOR, AbortMigration(vm))

    def _wait(self) -> None:
        """Ask the port to report changes. Also tick each period while time alone can change the verdict."""
        # Reuse the call id, since answers to it may be in transit.
        number = self._asked.call_id or self._calls.number()
        question = Sample(number, self._settings.period_s, self._monitor.calm_pct)
        if question != self._asked:
            self._asked = question
            self.world.send(HYPERVISOR, question)
        if not (self._monitor.calm or self._monitor.quiet) or self._inventory.awaited():
            self._ticks.after()

    def _poll(self) -> None:
        self._monitor.poll(self._flights, bool(self._admission.granted))

    def _domain_changed(self, message: DomainChanged) -> None:
        vm = message.vm
        self._heartbeats.changed(vm, message.change)
        killed = self._kills.changed(vm, message.change)
        match message.change:
            case "arrived":
                self._flights.departed.pop(vm, None)
                self._inventory.arrived(vm, message.spec, self.world.now_s(), paused=message.paused)
            case "left" | "stopped" | "crashed" as how:
                reported = how == "left" or (vm in self._flights and self._flights[vm].what in _ENDINGS)
                self._leases.ended(vm, "" if reported else killed or how)
                self._inventory.gone(vm, self.world.now_s())
                self._monitor.park(vm, False)
            case "rebooted" if sample := self._inventory.get(vm):
                self._inventory.demands.booted(sample.spec, self.world.now_s())
            case "migration-failed":
                self._inventory.never_came(vm, self.world.now_s())
                if self._inventory.get(vm) is None:
                    self._leases.ended(vm)
            case _:
                pass
        by = self._orders.reboots.pop(vm, "") if message.change == "rebooted" else ""
        report_change(
            on_behalf(self.world, by), message, here=bool(self._inventory.get(vm)), asked=vm in self._flights
        )
        self._report_flights()

    # --- actions in flight ---------------------------------------------------------------------------

    def _report_flights(self) -> None:
        self._preparations.settle(self._inventory.reservations)
        counts = self._flights.counts(self._inventory)
        if counts != self._reported:
            self._reported = counts
            self.world.send(SCHEDULER, InFlight(counts))

    def _in_turn(self, order: Execute, sender: str) -> bool:
        """Repeat admission for a queued start, as capacity may be gone. Returns whether the start began."""
        del self._flights[order.action.vm]
        self._execute(order, sender, waited=True)
        self._report_flights()
        begun = order.action.vm in self._flights
        if not begun and (urgent := self._urgent.pop(order.action.vm, None)):
            self._kill_after_resume(*urgent)
        return begun

    def _execute(self, order: Execute, sender: str, *, waited: bool = False) -> None:
        vm, call = order.action.vm, (sender, order.call_id)
        if order.call_id and call in self._flights.answers:
            self.world.send(sender, self._flights.answers[call])
            return
        if order.call_id and vm in self._flights and self._flights[vm].order == call:
            self.world.send(sender, UnderWay(order.call_id))
            return
        if self._precedence.interrupts(order):
            self._precedence.abort(vm, order.cause)
            if self._urgent.setdefault(vm, (order, sender)) == (order, sender):
                self.world.send(sender, UnderWay(order.call_id))
                return
        if self._precedence.defers(order, sender):
            return
        if order.brings:
            self._flights.departed.pop(vm, None)
        refusal = self._admission.objection(order)
        if refusal:
            absent = self._inventory.get(vm) is None
            kind = (
                ErrorKind.UNKNOWN_OBJECT if absent and isinstance(order.action, Kill) else ErrorKind.REFUSED
            )
            follows = absent and not isinstance(order.action, Migrate)
            moved_to = self._flights.departed.get(vm, msgspec.UNSET) if follows else msgspec.UNSET
            self.world.send(sender, Executed(order.call_id, False, refusal, kind, moved_to=moved_to))
            return
        destination = order.action.destination if isinstance(order.action, Migrate) else ""
        what = type(order.action).__name__.lower()
        self._flights[vm] = Flight(what, order.partition, destination, call, order.brings)
        self._report_flights()
        if isinstance(order.action, Suspend) and self._orders.closing:
            self._leases.lengthen()
        if isinstance(order.action, Migrate):
            self._migrate(order, order.action, sender)
        elif not waited and actor_of(sender) == ENVIRONMENTS and self._boots.paces(order):
            self._boots.take_turn(vm, partial(self._in_turn, order, sender))
        else:
            waking = isinstance(order.action, BootNode)
            timeout_s = self._settings.wake_timeout_s if waking else self._settings.action_timeout_s

            specs: list[VmSpec | None] = []
            volumes: list[dict[str, Attachment]] = []

            def gather(results: list[Any], result: object) -> None:
                results.append(result)
                if specs and volumes:
                    settled = replace(order, spec=specs[0])
                    self._perform(settled, sender, timeout_s, None, volumes[0])

            if isinstance(order.action, Boot) and order.spec is not None:
                if not order.spec.adopted:
                    self._inventory.loading[vm] = order.spec
                if order.spec.leased:
                    self._leases.prepare(vm)
                self._platforms.settle(order.spec, partial(gather, specs))
            else:
                specs.append(order.spec)
            self._claimed(order, sender, partial(gather, volumes))

    def _claimed(self, order: Execute, sender: str, then: Callable[[dict[str, Attachment]], None]) -> None:
        """Before a boot or resume: connect the VM's network, own it if it is leased, and open its volumes."""
        vm, sample = order.action.vm, self._inventory.get(order.action.vm)
        spec = order.spec or (sample.spec if sample else None)
        if spec is None or not isinstance(order.action, Boot | Resume):
            then({})
            return

        def prepared(answer: VolumesPrepared) -> None:
            if answer.error:
                self._finish(
                    order,
                    sender,
                    Performed(order.call_id, False, answer.error, ErrorKind.REFUSED),
                    answer.kind,
                )
            else:
                then(answer.volumes)

        def claimed(why: str, kind: ErrorKind = ErrorKind.REFUSED) -> None:
            # The queue keeps track of the VMs of its jobs, whose disks are all fresh.
            if why or (spec.fresh and not spec.disks and actor_of(sender) != ENVIRONMENTS):
                prepared(VolumesPrepared(0, error=why, kind=kind))
            else:
                purpose = Purpose.OPEN if order.brings else Purpose.RESUME
                memory = memory_volume(order.image) if isinstance(order.action, Resume) else ""
                self._preparations.prepare_volumes(purpose, spec, prepared, image=order.image, memory=memory)

        def connected(why: str) -> None:
            if why or not spec.leased:
                claimed(why)
            else:
                self._leases.begin(vm, claimed)

        def confirmed(why: str) -> None:
            if why:
                claimed(why)
            else:
                self._preparations.connect(spec, connected)

        if isinstance(order.action, Resume):
            self._inventory.loading[vm] = spec
        self._admission.confirm(order, confirmed)

    def _migrate(self, order: Execute, action: Migrate, sender: str) -> None:
        sample = self._inventory.get(action.vm)
        assert sample is not None  # `Admission.objection` checked
        instance = self._inventory.instance(sample, self.world.now_s())
        cost = move_cost(instance, action.destination)
        flight = self._flights[action.vm]
        flight.long, flight.automatic = cost.large, order.automatic

        def reserved(answer: Reserved | None) -> None:
            refusal = answer.error if answer else f"{action.destination} does not answer"
            if answer and answer.ok and not (refusal or flight.aborted):
                text = f"{action.source} -> {action.destination}: {order.cause}"
                if cost.large:
                    text += f"; copies {amount(cost.disk_mib << 20)} of disk"
                on_behalf(self.world, order.by).emit(
                    EventKind.MIGRATION_START,
                    action.vm,
                    text,
                    source=action.source,
                    destination=action.destination,
                    reason=order.cause,
                    partition=order.partition,
                )
                # The disk data copied by then already counts as used space.
                self._reservations[action.vm] = partial(
                    reserve, disk_mib=msgspec.UNSET, pool_mib=msgspec.UNSET
                )
                self._perform(order, sender, self._settings.action_timeout_s, answer)
                return
            self._finish(order, sender, Performed(order.call_id, False, refusal, ErrorKind.REFUSED))

        spec = replace(sample.spec, vendor=self._inventory.node.platform.vendor)
        reserve = partial(
            Reserve,
            spec=spec,
            demand=instance.demand,
            source=self.world.node,
            partition=order.partition,
            lease_s=RESERVATION_S,
            overbook=order.overbook,
            disk_mib=max(cost.disk_mib - cost.pooled_mib, 0) or msgspec.UNSET,
            pool_mib=copied_by_pool(instance, action.destination) or msgspec.UNSET,
        )
        there = address(action.destination, HOST)
        self._calls.ask(there, reserve, self._settings.reserve_timeout_s, reserved)

    def _send_to_site(self, order: SendVm, sender: str) -> None:
        """Track a transfer to another cell like a migration, so that users see it and can interrupt it."""
        vm, timeout_s = order.vm, self._settings.action_timeout_s + MARGIN_S
        if doing := self._flights.doing(vm):
            why = f"{vm} is busy: {doing} is under way"
            self.world.send(sender, Executed(order.call_id, False, why, ErrorKind.REFUSED, busy=True))
            return

        def reported(progress: str) -> None:
            self.world.emit(EventKind.MIGRATION_PROGRESS, vm, progress)
            self.world.send(sender, UnderWay(order.call_id))
            if vm in self._urgent:
                self.world.send(HYPERVISOR, AbortMigration(vm))

        def sent(answer: Performed | None) -> None:
            if answer and answer.ok and vm not in self._urgent:
                finish(Executed(order.call_id, True, downtime_ms=answer.downtime_ms))
                return
            # No commit follows a failure, so the guest continues without waiting for the registry.
            why = answer.error or "it was aborted" if answer else "the hypervisor gave no answer in time"
            failed = Executed(order.call_id, False, why, ErrorKind.OPERATION_FAILED)
            self._calls.ask(
                HYPERVISOR, partial(ContinueVm, vm=vm, key=order.key), timeout_s, lambda _: finish(failed)
            )

        def finish(answer: Executed) -> None:
            del self._flights[vm]
            self.world.send(sender, answer)
            self._report_flights()
            if urgent := self._urgent.pop(vm, None):
                self._execute(*urgent)

        self._flights[vm] = Flight(
            "migrate", "", f"{order.cell}/{order.host}", long=True, automatic=order.automatic
        )
        self._report_flights()
        self._calls.ask(HYPERVISOR, lambda c: replace(order, call_id=c), timeout_s, sent, told=reported)

    def _prolong(self, vm: str, flight: Flight) -> None:
        """Renew the destination's reservation, and check that its agent still answers."""

        def probed(answer: Room | None) -> None:
            flight.probing = False
            if answer is None and self._flights.get(vm) is flight:
                why = f"{flight.destination} has not answered for {DESTINATION_SILENCE_S:g} s"
                self._precedence.abort(vm, why)

        there = address(flight.destination, HOST)
        # The reservation outlasts this host's patience, unless it would delay the VM's failover.
        leased = vm in self._inventory.traits.leased
        self.world.send(there, Prolong(vm, RESERVATION_S + (0.0 if leased else DESTINATION_SILENCE_S)))
        if not flight.probing:
            flight.probing = True
            self._calls.ask(there, AskRoom, DESTINATION_SILENCE_S, probed, self._settings.reserve_timeout_s)

    def _reserve_again(self, vm: str, destination: str) -> None:
        """Renew a lapsed reservation, or abort: the destination would own neither the VM nor its volumes."""
        flight = self._flights.get(vm)
        if flight is None or flight.destination != destination or vm not in self._reservations:
            return
        reserve = self._reservations.pop(vm)

        def reserved(answer: Reserved | None) -> None:
            if self._flights.get(vm) is flight:
                self._reservations[vm] = reserve
                if answer and not answer.ok:
                    self._precedence.abort(vm, f"{destination} has no place for it now: {answer.error}")

        self._calls.ask(address(destination, HOST), reserve, self._settings.reserve_timeout_s, reserved)

    def _perform(
        self,
        order: Execute,
        sender: str,
        timeout_s: float,
        destination: Reserved | None = None,
        volumes: dict[str, Attachment] | None = None,
    ) -> None:
        if order.brings and order.spec is not None:
            self._inventory.demands.booted(order.spec, self.world.now_s())
        vm, flight = order.action.vm, self._flights[order.action.vm]
        limit_s = self._settings.migration_timeout_s if destination else timeout_s
        if isinstance(order.action, Shutdown) and (sample := self._inventory.get(vm)):
            limit_s = order.shutdown_s or sample.spec.shutdown_timeout_s

        def reported(progress: str) -> None:
            if progress:
                kind = EventKind.MIGRATION_PROGRESS if destination else EventKind.VM_PROGRESS
                self.world.emit(kind, vm, progress)
            if destination:
                self._prolong(vm, flight)
            if flight.aborted:  # the first abort may have come between two steps
                self.world.send(HYPERVISOR, AbortMigration(vm))

        self._calls.ask(
            HYPERVISOR,
            lambda call_id: Perform(
                call_id,
                order.action,
                order.spec,
                destination.migration_address if destination else "",
                self._settings.bandwidth_mibps,
                limit_s,
                order.force,
                order.image,
                destination is not None and destination.post_copy and self._settings.post_copy,
                volumes or {},
                None if order.arrival is msgspec.UNSET else order.arrival,
                (destination.numa_nodes or ()) if destination else (),
            ),
            timeout_s + MARGIN_S,
            lambda answer: self._finish(order, sender, answer),
            told=reported,
        )

    def _finish(
        self, order: Execute, sender: str, answer: Performed | None, cause: Cause = msgspec.UNSET
    ) -> None:
        vm, action, unsure = order.action.vm, order.action, answer is None or answer.unsure
        flight = self._flights.pop(vm, None)
        reserve = self._reservations.pop(vm, None)
        self._inventory.loading.pop(vm, None)
        if answer is None:
            answer = Performed(
                order.call_id, False, "the hypervisor gave no answer in time", ErrorKind.OPERATION_FAILED
            )
        what = type(action).__name__.lower()
        world = on_behalf(self.world, order.by)
        self._preparations.done(vm, failed=not (answer.ok or unsure))
        if isinstance(action, Migrate):
            if answer.ok:
                self._leases.ended(vm)
                self._inventory.gone(vm, self.world.now_s())
                self._flights.depart(vm, action.destination)
                links = reserve(0).spec.links if reserve else ()
                if unfiltered := tuple(link.mac for link in links if not link.filter):
                    self.world.send(NETWORKS, MigratedAway(unfiltered, action.destination))
                text = f"on {action.destination} after {answer.duration_s:.1f} s"
                text += f", frozen for {answer.downtime_ms:.0f} ms"
            else:
                if flight and flight.aborted:
                    self._precedence.yielded(vm)
                    error = "; ".join(filter(None, (f"aborted: {flight.aborted}", answer.error)))
                    answer = replace(answer, error=error, kind=ErrorKind.OPERATION_FAILED, busy=False)
                self._leases.check(vm)
                self.world.send(address(action.destination, HOST), Unreserve(vm))
                text = f"{action.source} -> {action.destination}: {answer.error}"
            world.emit(
                EventKind.MIGRATION_END if answer.ok else EventKind.MIGRATION_FAILED,
                vm,
                text,
                source=action.source,
                destination=action.destination,
                reason=order.cause,
                duration_s=answer.duration_s,
                downtime_ms=answer.downtime_ms,
                partition=order.partition,
            )
        else:
            if answer.ok and what in _ENDINGS:
                self._leases.ended(vm)
                self._inventory.gone(vm, self.world.now_s())
            elif not answer.ok and order.brings:
                self._leases.ended(vm)
            elif answer.ok and order.brings and order.spec is not None:
                # The guest boots only now, however long the start has taken.
                self._inventory.demands.booted(order.spec, self.world.now_s())
                crossing = order.arrival is not msgspec.UNSET
                self._inventory.booted(order.spec, self.world.now_s(), crossing=crossing)
                if isinstance(action, Resume):  # it was read as suspended while its memory came in
                    self._inventory.turned(vm, VmState.RUNNING, self.world.now_s())
            elif answer.ok and isinstance(action, Pause | Unpause):
                state = VmState.PAUSED if isinstance(action, Pause) else VmState.RUNNING
                self._inventory.turned(vm, state, self.world.now_s())
            elif answer.ok and isinstance(action, Suspend | Resume):
                asleep = isinstance(action, Suspend)
                if order.returns and (sample := self._inventory.get(vm)):  # after a power cut, it boots
                    self._inventory.demands.booted(sample.spec, self.world.now_s())
                self._inventory.turned(
                    vm, VmState.SLEEPING if asleep else VmState.RUNNING, self.world.now_s()
                )
                # Without `rest`, a plan suspended the VM only to free capacity.
                self._monitor.park(vm, asleep and not order.rest)
            elif answer.ok and isinstance(action, BootNode | ShutdownNode):
                self._monitor.switch(isinstance(action, BootNode))
                self.world.emit(
                    EventKind.NODE_AWAKE if isinstance(action, BootNode) else EventKind.NODE_STANDBY,
                    self.world.node,
                    order.cause,
                )
            if answer.ok and isinstance(action, Boot | Resume) and (order.overbook or order.returns):
                self._admission.report_overload(vm)
            text = f"{order.cause}{'' if answer.ok else ': ' + answer.error}"
            if answer.note:
                text += f": {answer.note}"
            if vm and not answer.busy and not isinstance(action, BootNode | ShutdownNode):
                world.emit(EventKind(f"vm.{what}" if answer.ok else f"vm.{what}-failed"), vm, text)
        times = answer.duration_s, answer.downtime_ms
        why = answer.error, answer.kind
        executed = Executed(
            order.call_id,
            answer.ok,
            *why,
            *times,
            unsure=unsure,
            note=answer.note,
            busy=answer.busy,
            cause=cause,
        )
        self._flights.keep((sender, order.call_id), executed)
        self.world.send(sender, executed)
        self._report_flights()
        self._boots.finished(order, ok=answer.ok)
        if urgent := self._urgent.pop(vm, None):
            (self._kill_after_resume if isinstance(action, Resume) else self._execute)(*urgent)

    def _kill_after_resume(self, order: Execute, sender: str) -> None:
        """Kill a VM after an aborted resume.

        Only the hypervisor knows if a process or saved memory is left.
        """

        def killed(answer: Performed | None) -> None:
            gone = answer is not None and answer.kind == ErrorKind.UNKNOWN_OBJECT
            self._finish(order, sender, Performed(order.call_id, True) if gone else answer)

        self._flights[order.action.vm] = Flight("kill", "", order=(sender, order.call_id))
        kill = partial(Perform, action=order.action)
        self._calls.ask(HYPERVISOR, kill, self._settings.action_timeout_s + MARGIN_S, killed)

    # --- requests from other actors --------------------------------------------------------------------

    def _reserve(self, request: Reserve, sender: str) -> None:
        admitting = True

        async def keep_alive() -> None:
            while admitting:
                await self._calls.pause(self._settings.reserve_timeout_s / 3)
                if admitting:
                    self._inventory.prolong(request.spec.id, self.world.now_s() + request.lease_s)
                    self.world.send(sender, UnderWay(request.call_id))

        def admitted(error: str) -> None:
            nonlocal admitting
            admitting = False
            self._report_flights()
            settings = self._settings
            self.world.send(
                sender,
                Reserved(
                    request.call_id,
                    not error,
                    error,
                    settings.migration_address,
                    settings.post_copy,
                    prolongs=True,
                    tracks=self._preparations.has_volumes,
                    keeps_rules=settings.rules or msgspec.UNSET,
                    numa_nodes=self._inventory.numa_nodes_for(request.spec) or msgspec.UNSET,
                ),
            )

        self._admission.reserve(request, admitted)
        perform(keep_alive())

    def _take_long_lease(self, call_id: int, sender: str) -> None:
        def done(lasts_s: float, error: str) -> None:
            leased = sum(sample.spec.leased for sample in self._inventory.present())
            self.world.send(sender, SteppedAside(call_id, leased, lasts_s, error))

        self._leases.take_long_lease(done)

    def _set_draining(self, order: SetDraining, sender: str) -> None:
        if order.closing:
            self._monitor.close()
            self._orders.close()
        elif order.draining != self._inventory.node.draining:
            self._monitor.drain(order.draining)
            kind = EventKind.NODE_DRAINING if order.draining else EventKind.NODE_UNDRAINED
            text = "all its VMs leave" if order.draining else "takes VMs again"
            on_behalf(self.world, order.by).emit(kind, self.world.node, text)
        self.world.send(sender, Executed(order.call_id, True))
        self._poll()

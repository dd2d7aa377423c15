"""Live migrations of the simulated fleet, by events: ends of rounds, changes of bandwidth, cuts, failures.

A change of bandwidth in the middle of a round is accounted for exactly; between two events nothing happens.
"""

from __future__ import annotations

from collections.abc import Callable
from enum import Enum, auto
from functools import partial

from lucos.actors.ports import Perform
from lucos.actors.simulated.runtime import Scheduled
from lucos.common.errors import LucError, OperationFailed, Unreachable
from lucos.hypervisors.simulated.bandwidth import Flow, Flows, Link
from lucos.hypervisors.simulated.contention import SharedWork, cores_each
from lucos.hypervisors.simulated.disks import STEP_S, Disks
from lucos.hypervisors.simulated.guests import Guests
from lucos.hypervisors.simulated.host import Domain, FleetSettings, Host
from lucos.hypervisors.simulated.precopy import PreCopy
from lucos.hypervisors.simulated.progress import OnProgress
from lucos.hypervisors.timeouts import Downtime, MigrationProgress
from lucos.model import Migrate, VmState, after_vm_event
from lucos.model.migration_cost import COPIES_MAX
from lucos.model.vm.workload import parse_workload

# Called once at the end of an action: why it failed (None: done), downtime in milliseconds.
Finish = Callable[[LucError | None, float], None]


class _Stage(Enum):
    DISKS = auto()  # its disks are copied; the destination has no QEMU yet
    COPY = auto()  # rounds, the VM runs at its source
    STOP = auto()  # the rest is sent, the VM is stopped
    SWITCH = auto()  # it is being resumed
    FETCH = auto()  # post-copy: it runs at its destination, its memory follows


class _Migration(Flow):
    """A live migration under way, which is the flow of the VM's memory."""

    __slots__ = (
        "arriving",
        "connected",
        "copy",
        "cpu_time_s",
        "deadline",
        "downtime",
        "downtime_s",
        "finish",
        "leaving",
        "pace_mibps",
        "post_copy",
        "prepared",
        "report",
        "request",
        "round_s",
        "sent_max_mib",
        "sent_mib",
        "settled_s",
        "silence",
        "stage",
        "stopped_at_s",
        "timer",
        "turns",
    )

    def __init__(
        self, arriving: Domain, leaving: Domain, links: list[Link], request: Perform, finish: Finish
    ) -> None:
        super().__init__(links, request.bandwidth_mibps)
        self.arriving = arriving
        self.leaving = leaving
        self.request = request
        self.finish = finish
        self.copy: PreCopy
        self.downtime: Downtime
        self.stage = _Stage.DISKS
        self.turns = arriving.host.turns
        self.connected = self.prepared = self.post_copy = False
        self.round_s = 0.0
        self.pace_mibps = 0.0
        self.sent_mib = 0.0
        self.sent_max_mib = COPIES_MAX * leaving.spec.memory_mib
        self.settled_s = 0.0
        self.cpu_time_s = leaving.cpu_time_s
        self.stopped_at_s = 0.0
        self.downtime_s = 0.0
        self.timer: Scheduled | None = None
        self.silence: Scheduled | None = None
        self.report: Scheduled | None = None
        self.deadline: Scheduled | None = None

    @property
    def source(self) -> Host:
        return self.leaving.host

    @property
    def destination(self) -> Host:
        return self.arriving.host

    @property
    def runs_at_source(self) -> bool:
        return self.stage in (_Stage.DISKS, _Stage.COPY)


def _progress(m: _Migration, round_s: float) -> MigrationProgress:
    """The progress that QEMU would report at the end of a round that took `round_s`."""
    left_mib, memory_mib = m.copy.remaining_mib, m.leaving.spec.memory_mib
    return MigrationProgress(
        0.0, memory_mib, left_mib, m.pace_mibps, m.copy.rounds + 1, 0.0, left_mib / round_s
    )


class Migrations:
    """The migrations under way. `sent_mib` is the traffic for memory since the beginning."""

    def __init__(
        self, guests: Guests, settings: FleetSettings, cpu: SharedWork, disks_of: Callable[[Host], Disks]
    ) -> None:
        self.sent_mib = 0.0
        self._guests = guests
        self._simulation = guests.simulation
        self._settings = settings
        self._flows = Flows()
        self._sharing = False
        self._backbones: dict[str, tuple[Link, Link]] = {}
        self._under_way: dict[Domain, _Migration] = {}
        self._simulation.network.listeners.append(self.poll)
        self._cpu = cpu
        self._disks_of = disks_of
        # What a host's CPU can copy is shared like a link.
        self._copiers: dict[Host, Link] = {}
        if settings.copy_mibps:
            guests.on_load.append(self._share_cpu)

    def ends(self) -> list[tuple[str, str, str]]:
        """The running migrations: (vm, source, destination)."""
        return [(m.leaving.spec.id, m.source.name, m.destination.name) for m in self._under_way.values()]

    def set_backbone(self, site: str, mibps: float) -> None:
        """Set the site's bandwidth to all others, each way. 0: new migrations have no such limit."""
        if not mibps:
            self._backbones.pop(site, None)
        elif site in self._backbones:
            for link in self._backbones[site]:
                self._flows.resize(link, mibps)
            self._touch()
        else:
            self._backbones[site] = Link(mibps), Link(mibps)

    # --- Beginning and end ----------------------------------------------------------------------------

    def start(self, host: Host, request: Perform, action: Migrate, finish: Finish, tell: OnProgress) -> None:
        """Start a migration. Raises a `LucError` if that is not possible."""
        leaving, vm = host.idle_domain(action.vm, uploaded=True), action.vm
        after_vm_event(leaving.state, "migrate")
        where = request.destination_address or action.destination
        destination = self._guests.hosts.get(where)
        if destination is None or not self._reach(host, destination):
            raise Unreachable(f"{where} does not answer {host.name}", hint="luc host ls shows who is alive")
        arriving = Domain(destination, leaving.spec, leaving.workload)
        arriving.incoming = True
        self._disks_of(leaving.host).check_move(leaving, destination)
        destination.admit(arriving)  # only a check, until QEMU starts
        del destination.domains[vm]
        disks_s = self._disks_of(leaving.host).announce(leaving, destination)
        leaving.settle(self._simulation.now_s)
        m = _Migration(arriving, leaving, self._way(host, destination), request, finish)
        m.settled_s, m.connected = self._simulation.now_s, True
        m.copy = self._memory(leaving)
        m.downtime = Downtime(leaving.spec, 1000 * self._settings.downtime_max_s)
        self._under_way[leaving] = m
        leaving.busy = "migrate"
        leaving.gone = lambda: self._fail(m, f"{vm} died at its source")
        arriving.gone = lambda: self._missed(m)
        host.changed(leaving)
        self._copy_disks(m, disks_s, tell)

    def _copy_disks(self, m: _Migration, left_s: float, tell: OnProgress) -> None:
        """Simulate the disk pre-copy, then start the memory transfer. The timeout covers only the memory."""
        if self._under_way.get(m.leaving) is not m:
            return
        if left_s > 0.0 or not m.connected:
            tell(f"copying its disks: {left_s:.0f} s left")
            pause_s = min(left_s, STEP_S) or STEP_S
            left_s -= pause_s if m.connected else 0.0
            self._simulation.schedule(pause_s, partial(self._copy_disks, m, left_s, tell))
            return
        try:
            self._guests.check_nics(m.destination.name, m.arriving.spec)
            self._guests.admit(m.arriving)
        except LucError as error:
            self._fail(m, error.message)
            return
        m.stage = _Stage.COPY
        m.destination.notify(m.arriving, "incoming", m.source.name)
        self._report_later(m, tell)
        if m.request.timeout_s:
            m.deadline = self._simulation.schedule(m.request.timeout_s, lambda: self._late(m))
        prepare = partial(
            self._cpu.start, m.destination, self._settings.setup_cpu_s, lambda: self._prepared(m)
        )
        if self._settings.setup_s:
            self._simulation.schedule(self._settings.setup_s, prepare)
        else:
            prepare()

    def _report_later(self, m: _Migration, tell: OnProgress) -> None:
        def report() -> None:
            tell("")
            self._report_later(m, tell)

        m.report = self._simulation.schedule(STEP_S, report)

    def _memory(self, domain: Domain) -> PreCopy:
        settings, memory_mib = self._settings, domain.spec.memory_mib
        used_mib = settings.used_base_mib + settings.used_share * domain.used_mib
        used_mib += settings.dirty_set_mib if domain.dirty_mibps else 0.0
        dirty_max_mib = min(settings.dirty_set_mib or memory_mib, settings.dirty_share_max * memory_mib)
        return PreCopy(min(used_mib, memory_mib), dirty_max_mib)

    def _prepared(self, m: _Migration) -> None:
        """The destination's QEMU is ready, so start copying."""
        if self._under_way.get(m.leaving) is not m:
            return
        self.settle(m.leaving)
        m.prepared, m.copy.dirtied_mib, m.round_s = True, 0.0, self._simulation.now_s
        if m.connected:
            self._go_on(m)

    def _go_on(self, m: _Migration) -> None:
        if m.stage is _Stage.COPY and self._settings.post_copy:
            self._begin_post_copy(m)
        else:
            self._send(m)

    def _way(self, source: Host, destination: Host) -> list[Link]:
        links = [source.sending, destination.receiving]
        if source.site != destination.site:
            ends = ((source.site, 0), (destination.site, 1))
            links += [self._backbones[site][way] for site, way in ends if site in self._backbones]
        if self._settings.copy_mibps:
            links += [
                self._copiers.setdefault(h, Link(self._settings.copy_mibps)) for h in (source, destination)
            ]
        return links

    def abort(self, host: Host, vm: str) -> None:
        """Abort the migration of `vm` away from `host`, unless the VM has been stopped for the switch."""
        m = self._under_way.get(host.domains[vm]) if vm in host.domains else None
        if m is not None and m.runs_at_source:
            self._fail(m, "aborted")

    def _late(self, m: _Migration) -> None:
        if m.stage is _Stage.COPY:
            self._fail(m, f"not done within {m.request.timeout_s:g} s: dirtied too fast or cut off")

    def _end(self, m: _Migration) -> None:
        self.settle(m.leaving)
        del self._under_way[m.leaving]
        m.leaving.gone = m.arriving.gone = None
        self._halt(m)
        for timer in (m.deadline, m.silence, m.report):
            if timer is not None:
                timer.cancel()

    def _fail(self, m: _Migration, reason: str) -> None:
        """End a failed migration. The VM runs on at its source, if it is still there; but see `_lose`."""
        vm, guests = m.leaving.spec.id, self._guests
        self._end(m)
        if m.stage is _Stage.FETCH:
            self._lose(m, reason)
        elif m.stage is _Stage.DISKS:
            self._disks_of(m.source).abandon(m.arriving)
        elif m.destination.domains.get(vm) is m.arriving:
            guests.remove(m.arriving, "migration-failed", reason)
        if m.source.domains.get(vm) is m.leaving:
            m.leaving.busy = ""
            if not m.runs_at_source:
                guests.enter(m.leaving, VmState.RUNNING)
            m.source.notify(m.leaving, "migration-failed", reason)
        m.finish(OperationFailed(f"migration of {vm} to {m.destination.name}: {reason}"), 0.0)

    def _lose(self, m: _Migration, reason: str) -> None:
        """A failure during post-copy kills the VM, as its memory is split between both hosts."""
        vm = m.leaving.spec.id
        there = m.destination.domains.get(vm) is m.arriving
        if there:
            self._guests.remove(m.arriving, "crashed", reason)
        if m.source.domains.get(vm) is m.leaving:
            self._guests.remove(m.leaving, "left" if there else "crashed", reason)

    def _missed(self, m: _Migration) -> None:
        """Handle the loss of the VM at the destination. If that host crashed, the source notices late."""
        if m.destination.up or m.stage is _Stage.FETCH:
            self._fail(m, f"{m.destination.name} lost it")
        else:
            self._check(m)

    # --- Network partitions ---------------------------------------------------------------------------

    def poll(self) -> None:
        """Recheck all migrations after a host crashed or returned, or the network was cut or healed."""
        for m in list(self._under_way.values()):
            if m.leaving in self._under_way:
                self._check(m)

    def _reach(self, a: Host, b: Host) -> bool:
        network = self._simulation.network
        return a.up and b.up and not (network.is_cut(a.name, b.name) or network.is_cut(b.name, a.name))

    def _check(self, m: _Migration) -> None:
        connected = self._reach(m.source, m.destination)
        if connected == m.connected:
            return
        m.connected = connected
        if not connected:
            self.settle(m.leaving)
            self._halt(m)
            why = f"{m.destination.name} does not answer"
            m.silence = self._simulation.schedule(self._settings.keepalive_s, lambda: self._fail(m, why))
            return
        if m.silence is not None:
            m.silence.cancel()
        lost = m.stage is not _Stage.DISKS and m.destination.domains.get(m.leaving.spec.id) is not m.arriving
        if lost or m.destination.turns != m.turns:
            self._fail(m, f"{m.destination.name} lost it")
        elif m.stage is _Stage.SWITCH:
            self._begin_switch(m)
        elif m.prepared:
            self._go_on(m)

    # --- Copying --------------------------------------------------------------------------------------

    def settle(self, leaving: Domain) -> None:
        """Account for what was sent and dirtied since the last change, if the VM is leaving its host."""
        m = self._under_way.get(leaving)
        if m is None:
            return
        now_s = self._simulation.now_s
        elapsed_s, m.settled_s = now_s - m.settled_s, now_s
        sent_mib, dirtied_mib = m.pace_mibps * elapsed_s, 0.0
        if leaving.state is VmState.RUNNING:
            leaving.settle(now_s)
            used_s = leaving.cpu_time_s - m.cpu_time_s
            m.cpu_time_s = leaving.cpu_time_s
            dirtied_mib = leaving.dirty_mibps * elapsed_s + leaving.dirty_intensity * used_s * m.pace_mibps
            if share := self._settings.disk_dirty_share:
                dirtied_mib += share * parse_workload(leaving.workload).disk_mib_per_s * elapsed_s
        m.copy.advance(sent_mib, dirtied_mib)
        m.sent_mib += sent_mib
        self.sent_mib += sent_mib / self._settings.compression_ratio

    def _send(self, m: _Migration) -> None:
        self._flows.start(m)
        self._share_cpu(m.source, m.destination)

    def _share_cpu(self, *hosts: Host) -> None:
        for host in hosts:
            if (link := self._copiers.get(host)) and (copies := len(link.flows)):
                cores = copies * cores_each(self._settings, host, copies)
                self._flows.resize(link, self._settings.copy_mibps * cores / self._settings.compression_ratio)
        self._touch()

    def _halt(self, m: _Migration) -> None:
        """Stop sending, and cancel the timer for the end of the round."""
        self._flows.stop(m)
        self._share_cpu(m.source, m.destination)
        m.pace_mibps = 0.0
        if m.timer is not None:
            m.timer.cancel()

    def _touch(self) -> None:
        # Recompute the rates once for all changes of this instant.
        if self._flows.unsettled and not self._sharing:
            self._sharing = True
            self._simulation.schedule(0.0, self._share)

    def _share(self) -> None:
        self._sharing = False
        for flow in self._flows.share():
            assert isinstance(flow, _Migration)
            self.settle(flow.leaving)
            self._pace(flow)

    def _pace(self, m: _Migration) -> None:
        """Schedule the end of this round at the current bandwidth."""
        m.pace_mibps = m.rate_mibps * self._settings.compression_ratio
        if m.timer is not None:
            m.timer.cancel()
        m.timer = self._simulation.schedule(m.copy.remaining_mib / m.pace_mibps, lambda: self._sent(m))

    def _sent(self, m: _Migration) -> None:
        """Handle the end of a round, when all of its memory has reached the destination."""
        self.settle(m.leaving)
        if m.stage is _Stage.FETCH:
            self._fetched(m)
            return
        m.copy.next_round()
        lasted_s, m.round_s = self._simulation.now_s - m.round_s, self._simulation.now_s
        if m.stage is _Stage.STOP:
            self._halt(m)
            self._begin_switch(m)
        elif m.copy.remaining_mib <= m.pace_mibps * m.downtime.permitted_ms / 1000:
            self._stop(m)
            self._pace(m)
        elif m.request.post_copy and _progress(m, lasted_s).wants_post_copy:
            self._halt(m)
            self._begin_post_copy(m)
        elif m.copy.rounds >= self._settings.rounds_max or m.sent_mib > m.sent_max_mib:
            self._fail(m, f"not done after {m.copy.rounds} rounds: dirtied too fast")
        else:
            m.downtime.follow(_progress(m, lasted_s))
            self._pace(m)

    # --- The switch -----------------------------------------------------------------------------------

    def _stop(self, m: _Migration) -> None:
        m.stage, m.stopped_at_s = _Stage.STOP, self._simulation.now_s
        self._guests.enter(m.leaving, VmState.PAUSED)

    def _begin_post_copy(self, m: _Migration) -> None:
        m.post_copy = True
        self._stop(m)
        self._begin_switch(m)

    def _begin_switch(self, m: _Migration) -> None:
        m.stage = _Stage.SWITCH
        m.timer = self._simulation.schedule(self._settings.switch_s, lambda: self._switch(m))

    def _switch(self, m: _Migration) -> None:
        """Let the VM run at its destination."""
        leaving, arriving = m.leaving, m.arriving
        m.downtime_s = self._simulation.now_s - m.stopped_at_s
        leaving.hand_over(arriving)
        arriving.incoming = False
        self._disks_of(leaving.host).take_over(leaving, arriving)
        if m.post_copy:
            m.stage, leaving.busy, arriving.busy = _Stage.FETCH, "post-copy", "post-copy"
            leaving.host.changed(leaving)
        else:
            self._leave(m)
        self._guests.enter(arriving, VmState.RUNNING)
        arriving.host.notify(arriving, "arrived", leaving.host.name)
        if m.stage is _Stage.FETCH:
            self._send(m)
        else:
            m.finish(None, 1000.0 * m.downtime_s)

    def _fetched(self, m: _Migration) -> None:
        m.arriving.busy = ""
        m.arriving.host.changed(m.arriving)
        self._leave(m)
        m.finish(None, 1000.0 * m.downtime_s)

    def _leave(self, m: _Migration) -> None:
        self._end(m)
        self._guests.remove(m.leaving, "left", m.destination.name)

"""All VMs of a simulated fleet: their states, CPU demand and CPU share.

Every change takes a few operations, however many hosts and VMs there are.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence

from lucos.actors.simulated import Simulation
from lucos.actors.world import Timer
from lucos.hypervisors.simulated.energy import ON, Power
from lucos.hypervisors.simulated.guest_program import Program, Run, program_of
from lucos.hypervisors.simulated.host import RUNNING, Domain, Host
from lucos.model import VmSpec, VmState


class Guests:
    """`broken` records whenever a VM runs twice. `on_load` hooks get hosts whose load or power changed.

    `on_run` hooks get each VM that starts or stops running. `on_end` hooks get the name of each VM that was
    stopped or has finished. `ended` gets each VM that is no longer on its host, for whatever reason.
    """

    def __init__(self, simulation: Simulation) -> None:
        self.simulation = simulation
        self.hosts: dict[str, Host] = {}
        self.broken: list[str] = []
        self.on_load: list[Callable[[Host], None]] = []
        self.on_run: list[Callable[[Domain], None]] = []
        self.on_end: list[Callable[[str], None]] = []
        self.programs: dict[str, Program] = {}
        self.ended: Callable[[Domain], None] = lambda _domain: None
        self.check_nics: Callable[[str, VmSpec], None] = lambda _host, _spec: None
        self._freezes: dict[Host, Timer] = {}
        self._domains: dict[str, tuple[Domain, ...]] = {}

    def lives(self, vm: str) -> Sequence[Domain]:
        """The VM's domains on all hosts."""
        return self._domains.get(vm, ())

    def in_state(self, state: VmState) -> Iterator[Domain]:
        """All VMs in `state`, by host."""
        return (d for host in self.hosts.values() for d in host.domains.values() if d.state is state)

    # --- Where VMs are --------------------------------------------------------------------------------

    def admit(self, domain: Domain) -> None:
        """Put a VM that does not run yet on its host; raises as `Host.admit`."""
        domain.host.admit(domain)
        self._domains[domain.spec.id] = (*self.lives(domain.spec.id), domain)

    def enter(self, domain: Domain, state: VmState) -> None:
        """Set a VM's state, and record if it now runs twice. A VM that may not run is frozen instead."""
        now_s, was = self.simulation.now_s, domain.state
        domain.frozen = state is RUNNING and not domain.host.allows(domain, now_s)
        if domain.frozen:
            state = VmState.PAUSED
        domain.settle(now_s)
        domain.state = state
        if (was is RUNNING) == (state is RUNNING):
            return
        runs, vm = state is RUNNING, domain.spec.id
        domain.host.add_demand(domain.demand_pct if runs else -domain.demand_pct, now_s)
        if runs and len(self._domains[vm]) > 1:
            places = [d.host.name for d in self._domains[vm] if d.state is RUNNING]
            if len(places) > 1:
                self.broken.append(f"{now_s:.3f} s: {vm} runs on {', '.join(places)}")
        if domain.run is not None:
            if runs:
                domain.host.programs[vm] = domain
            else:
                domain.host.programs.pop(vm, None)
            self._pace(domain, domain.run)
        self._loaded(domain.host)
        for hook in self.on_run:
            hook(domain)
        domain.host.changed(domain)

    def guard(self, host: Host, until_s: float, vms: Iterable[str]) -> None:
        """Let the leased `vms` of `host` run until `until_s`, and freeze its other leased VMs."""
        guarded, lasts = frozenset(vms), self.simulation.now_s < min(host.guard_until_s, until_s)
        same, host.guard_until_s = lasts and guarded == host.guarded, until_s
        if not same:
            host.guarded = guarded
            self._freeze(host)
        if host in self._freezes:
            self._freezes[host].cancel()
        self._freezes[host] = self.simulation.schedule(
            until_s - self.simulation.now_s, self._lease_over, None, (host,)
        )

    def _lease_over(self, host: Host) -> None:
        # Rounding can bring the timer a moment early.
        host.guard_until_s = min(host.guard_until_s, self.simulation.now_s)
        self._freeze(host)

    def _freeze(self, host: Host) -> None:
        now_s = self.simulation.now_s
        for domain in list(host.domains.values()):
            awake = domain.spec.leased and (domain.frozen or domain.state is RUNNING)
            if awake and domain.frozen is host.allows(domain, now_s):
                self.enter(domain, RUNNING)

    def remove(self, domain: Domain, change: str = "", detail: str = "", *, stays: bool = False) -> None:
        """Take a VM off its host, in any state, and report `change`. If it `stays`, it keeps its disks."""
        vm, host = domain.spec.id, domain.host
        if change and domain.crossing:
            change = domain.crossing.ending(change)
        self.enter(domain, VmState.KILLED)
        del host.domains[vm]
        self._domains[vm] = tuple(other for other in self._domains[vm] if other is not domain)
        if not self._domains[vm]:
            del self._domains[vm]
        if domain.run is not None:
            domain.run.cancel()
        if not stays:
            self.ended(domain)
        for hook in self.on_end if change == "stopped" else ():
            hook(vm)
        if change:
            host.notify(domain, change, detail)
        if domain.gone is not None:
            domain.gone()

    def set_power(self, host: Host, power: Power, *, disks_stay: bool = False) -> None:
        """Set the power. At power off, suspended VMs stay; of other VMs only the disks, if `disks_stay`."""
        host.power = power
        host.turns += 1
        for domain in list(host.domains.values()) if power is Power.OFF else ():
            unowned = domain.incoming and not domain.crossing
            if domain.state is VmState.SLEEPING and not domain.cold:
                left = domain.copy_to(host, VmState.SLEEPING)
            elif not disks_stay or unowned or domain.state is VmState.READY:
                self.remove(domain)
                continue
            else:
                left = Domain(host, domain.spec, domain.workload, VmState.SLEEPING)
                left.image, left.disk, left.cold = domain.image, domain.disk, True
                left.crossing = domain.crossing
            self.remove(domain, stays=True)
            host.domains[left.spec.id] = left
            self._domains[left.spec.id] = (*self.lives(left.spec.id), left)
        self._loaded(host)

    # --- CPU demand -----------------------------------------------------------------------------------

    def want(self, domain: Domain, cpu_pct: float) -> None:
        """Set the guest's CPU demand, in percent of a core, at most its virtual CPUs."""
        if self._wants(domain, cpu_pct):
            self._loaded(domain.host)
            domain.host.changed(domain, load=True)

    def want_all(self, demands: Iterable[tuple[Domain, float]]) -> None:
        """`want` for many VMs at one instant: each host's load is updated once, after all of them."""
        changed = [domain for domain, cpu_pct in demands if self._wants(domain, cpu_pct)]
        for host in dict.fromkeys(domain.host for domain in changed):
            self._loaded(host)
        for domain in changed:
            domain.host.changed(domain, load=True)

    def _wants(self, domain: Domain, cpu_pct: float) -> bool:
        """Set the demand. Return whether that changed the load of the host."""
        wanted_pct = domain.demand_of(cpu_pct)
        more_pct = wanted_pct - domain.demand_pct
        if not more_pct:
            return False
        if domain.state is not RUNNING:
            domain.demand_pct = wanted_pct
            return False
        now_s = self.simulation.now_s
        domain.settle(now_s)
        domain.demand_pct = wanted_pct
        domain.host.add_demand(more_pct, now_s)
        return True

    def _loaded(self, host: Host) -> None:
        if host.meter is not None:
            load = host.demand_pct / host.capacity.cpu_pct
            host.meter.turn(host.power, load, self.simulation.now_s)
        for domain in host.programs.values() if host.programs else ():
            if domain.run is not None:
                self._pace(domain, domain.run)
        strained = host.share < 1.0 or host.power is not ON
        if strained or host.strained:
            host.strained = strained
            for hook in host.on_strain:
                hook(host)
        for hook in self.on_load:
            hook(host)

    # --- Programs -------------------------------------------------------------------------------------

    def begin(self, domain: Domain) -> None:
        """Start the program of the guest from its beginning, if it has one."""
        if domain.run is not None:
            domain.run.cancel()
            domain.run = None
            domain.host.programs.pop(domain.spec.id, None)
        program = self.programs.get(domain.spec.id) or program_of(domain.workload)
        if program is None:
            return
        domain.run = Run(program)
        if domain.state is RUNNING:
            domain.host.programs[domain.spec.id] = domain
        self._go_on(domain, domain.run)

    def _go_on(self, domain: Domain, run: Run) -> None:
        self.want(domain, run.phase.cpu_pct)
        self._pace(domain, run)

    def _pace(self, domain: Domain, run: Run) -> None:
        """Schedule the end of the current phase, at the current share of the CPU."""
        cores = domain.demand_pct / 100.0 * domain.host.share if domain.state is RUNNING else -1.0
        end_s = run.pace(self.simulation.now_s, cores)
        if end_s is not None:
            run.timer = self.simulation.schedule(end_s, lambda: self._phase_over(domain, run))

    def _phase_over(self, domain: Domain, run: Run) -> None:
        if run.next():
            self._go_on(domain, run)
        else:
            self.programs.pop(domain.spec.id, None)
            self.remove(domain, "stopped", "finished")

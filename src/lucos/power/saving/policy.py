"""Decides which hosts to wake, and which may sleep. Sans-IO.

A host may sleep only if no rule for waking would apply afterwards, even at the site's recent peak load.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from typing import NamedTuple

from msgspec.structs import replace

from lucos.api.power_saving import SavingSettings
from lucos.common.plain import amount, lasted
from lucos.control.power_states import HostPower
from lucos.environments.messages import Surveyed
from lucos.model import Instance, Resources, VmState
from lucos.model.migration_cost import move_cost
from lucos.power.saving.kept_hosts import kept_hosts
from lucos.power.saving.trial import Trial
from lucos.resources.schedulers.queue.vjob import VjobRecord

HYSTERESIS = 0.93
"""A host may sleep if the others stay below this share of the CPU load that wakes a host."""
ON_PERIODS = 4
"""A host stays on for this many times `idle_s` after a wake or a failed stop."""
JOBS_MAX = 200


class Verdict(NamedTuple):
    """Why a host stays on. If `why` is empty, it may sleep after the `moves` (VM -> destination)."""

    why: str
    moves: Mapping[str, str] = {}


class Policy:
    """The decisions for one survey. Call `wakes` before `verdict`. `loads` has the demand of each site."""

    def __init__(
        self,
        settings: SavingSettings,
        survey: Surveyed,
        records: Mapping[str, HostPower],
        jobs: Sequence[VjobRecord] = (),
    ) -> None:
        self._settings, self._survey, self._records = settings, survey, records
        self._kept = kept_hosts(settings, survey)
        self._jobs = {job.vjob.name for job in jobs}
        ready = (job for job in jobs if job.is_ready and not job.awaits_quota)
        self._waiting = sorted(ready, key=lambda job: (-job.vjob.priority, job.rank))[:JOBS_MAX]
        self._trial = trial = Trial(survey, _job_vms(survey, jobs, self._waiting))
        self._woken: dict[str, str] = {}
        self._awaited: dict[str, str] = {}  # host -> why VMs are about to come
        self._exposed: set[str] = set()  # the VMs whose failover no sleeping host would allow
        self._replica_mib = defaultdict[str, int](int)
        self.loads = {node.site: Resources() for node in trial.nodes.values()}
        for vm in trial.vms.values():
            self._replica_mib[vm.replica] += vm.replica_mib
            if vm.node:
                self.loads[trial.nodes[vm.node].site] += vm.demand

    # --- Waking ---------------------------------------------------------------------------------------

    def wakes(self, hosts_min: int = 0) -> dict[str, str]:
        """The sleeping hosts that are needed, each with the reason. The registry needs `hosts_min` hosts."""
        trial = self._trial
        for name, snapshot in sorted(self._survey.snapshots.items()):
            if snapshot.node.draining and name not in self._survey.asleep:
                self.drain(name)
            elif snapshot.violation and not snapshot.node.draining:
                self._relieve(name)
        for job in self._waiting:
            places = trial.place([vm.id for vm in job.vjob.vms], trial.open, wake=True)
            self._expect(places, f"the job {job.vjob.name} needs it")
        for host in sorted(trial.asleep):
            site = trial.nodes[host].site
            if (why := self._shortage(self._open_in(site), self.loads[site])) and self._is_useful(host):
                self._wake([host], why)
        for host in sorted(trial.open):
            for vm, places in self._failovers(host, trial.open, wake=True):
                self._wake((places or {}).values(), f"{vm} needs it if {host} fails")
                self._exposed |= set() if places else {vm}
        for host, why in self._kept.items():
            self._wake([host], f"it {why}")
        self._wake(sorted(trial.asleep)[: max(hosts_min - len(trial.open), 0)], "it replaces a lost host")
        return self._woken

    def drain(self, host: str) -> set[str]:
        """The hosts, sleeping or not, that a drain of `host` would fill."""
        trial, used = self._trial, set[str]()
        for vms in self._movable(host):
            others = trial.open - {host}
            places = trial.place(vms, others, wake=True) or trial.place(vms, others, cpu=False, wake=True)
            self._expect(places, f"{host} is being drained")
            used.update((places or {}).values())
        return used

    def _relieve(self, host: str) -> None:
        trial = self._trial
        for wake in (False, True):
            for vms in self._movable(host):
                overfull = trial.is_overfull(host) and len(vms) < len(trial.guests(host))
                if not trial.is_allowed(vms[0], host):
                    why = f"{vms[0]} breaks a rule on {host}"
                elif overfull and not trial.vms[vms[0]].stays:
                    why = f"{host} is overloaded"
                else:
                    continue
                self._expect(trial.place(vms, trial.open - {host}, wake=wake), why)

    def _movable(self, host: str) -> list[list[str]]:
        return [vms for vms in self._groups(self._trial.guests(host)) if self._trial.pinned.isdisjoint(vms)]

    def _groups(self, vms: Sequence[str]) -> list[list[str]]:
        """Split VMs into the groups that must share a host."""
        groups: dict[str, list[str]] = {}
        for vm in vms:
            rules = (rule for rule in self._trial.vms[vm].spec.constraints if rule.kind == "gather")
            groups.setdefault(min((min(rule.members) for rule in rules), default=vm), []).append(vm)
        return [*groups.values()]

    def _failovers(
        self, host: str, hosts: set[str], *, wake: bool
    ) -> list[tuple[str, dict[str, str] | None]]:
        """Where the VMs of `host` would restart. A failover may overload CPUs."""
        trial, others, found = self._trial, hosts - {host}, []
        vms = [
            vm
            for vm in trial.guests(host)
            if trial.vms[vm].spec.leased and trial.vms[vm].spec.ve not in self._jobs
        ]
        with trial.tentatively():
            for group in self._groups(vms):
                found.append((group[0], places := trial.place(group, others, cpu=False, wake=wake)))
                others.update((places or {}).values())
        return found

    def _is_useful(self, host: str) -> bool:
        """Whether the rules allow any VM of the host's site on it."""
        trial, site = self._trial, self._trial.nodes[host].site
        vms = (name for name, vm in trial.vms.items() if vm.node and trial.nodes[vm.node].site == site)
        return any(trial.is_allowed(vm, host) for vm in vms)

    def _open_in(self, site: str) -> set[str]:
        return {host for host in self._trial.open if self._trial.nodes[host].site == site}

    def _shortage(self, hosts: Collection[str], load: Resources, share: float = 1.0) -> str:
        """Why these hosts need one more for this load; "" if they do not."""
        sizes, settings = [self._trial.nodes[host].capacity for host in hosts], self._settings
        cpu_pct, memory_mib = sorted(s.cpu_pct for s in sizes), sorted(s.memory_mib for s in sizes)
        if load.cpu_pct > sum(cpu_pct) * (limit_pct := share * settings.cpu_pct) / 100:
            return f"without it, the CPU load is above {limit_pct:.0f} %"
        if load.cpu_pct > share * sum(cpu_pct[: -settings.spare]):
            return "without it, no host's CPUs are spare"
        if load.memory_mib > sum(memory_mib[: -settings.spare]):
            return "without it, no host's memory is spare"
        return ""

    def _expect(self, places: Mapping[str, str] | None, why: str) -> None:
        if places:
            self._awaited |= dict.fromkeys(places.values(), why)
            self._wake(places.values(), why)

    def _wake(self, hosts: Iterable[str], why: str) -> None:
        for host in hosts:
            if host in self._trial.asleep:
                self._trial.asleep.remove(host)
                self._trial.open.add(host)
                self._woken[host] = why

    # --- Sleeping -------------------------------------------------------------------------------------

    def candidates(self, peaks: Mapping[str, Resources]) -> list[str]:
        """The hosts that their sites can spare, those with the least data to move first."""
        trial = self._trial

        def cost(host: str) -> tuple[float, float, str]:
            moved_mib = sum(move_cost(trial.vms[vm]).copied_mib for vm in trial.guests(host))
            since_s = self._records[host].since_s if host in self._records else 0.0
            return moved_mib + self._replica_mib[host], since_s, host

        on = trial.open - self._survey.asleep.keys()
        return sorted((host for host in on if not self._needed_for_load(host, peaks)), key=cost)

    def _needed_for_load(self, host: str, peaks: Mapping[str, Resources]) -> str:
        site = self._trial.nodes[host].site
        others = self._open_in(site) - {host}
        if waking := others & self._survey.asleep.keys():
            return f"{min(waking)} is waking"
        return (
            self._shortage(others, peaks[site], HYSTERESIS) if others else "it is the last host of its site"
        )

    def verdict(self, host: str, peaks: Mapping[str, Resources], now_s: float) -> Verdict:
        """Whether a host that is on may sleep. `peaks` has each site's highest recent demand."""
        trial = self._trial
        if why := next(self._obstacles(host, now_s), "") or self._needed_for_load(host, peaks):
            return Verdict(why)
        others, moves = self._open_in(trial.nodes[host].site) - {host}, dict[str, str]()
        with trial.tentatively():
            for vm in trial.guests(host):
                if not (place := trial.place([vm], others)):
                    return Verdict(f"no other host of its site can take {vm}")
                moves |= place
            copied_mib = self._replica_mib[host] + sum(
                # After a migration to its replica, a disk needs a new replica.
                move_cost(trial.vms[vm]).disk_mib
                for vm in moves
            )
            if copied_mib > self._settings.copy_gib * 1024:
                return Verdict(
                    f"emptying it would copy {amount(copied_mib * 2**20)} of disks (see --copy-gib)"
                )
            for other in sorted(rest := trial.open - {host}):
                for vm, places in self._failovers(other, rest, wake=False):
                    if not places and vm not in self._exposed:
                        return Verdict(f"{vm} needs it if {other} fails")
        return Verdict("", moves)

    def _obstacles(self, host: str, now_s: float) -> Iterator[str]:
        snapshot, record = self._survey.snapshots[host], self._records.get(host)
        if host in self._kept:
            yield f"it {self._kept[host]}"
        if snapshot.node.draining:
            yield "it is drained for maintenance"
        if snapshot.node.closure:  # its record would keep the condition, so nothing would wake it
            yield snapshot.node.closure
        if record and (left_s := record.since_s + ON_PERIODS * self._settings.idle_s - now_s) > 0:
            past = (
                f"its last stop failed ({record.error})"
                if record.error
                else f"it woke ({record.cause or record.by})"
            )
            yield f"{past}, so it stays on for {lasted(left_s)} more"
        if host in self._awaited:
            yield self._awaited[host]
        if snapshot.busy or snapshot.starting or snapshot.violation:
            yield snapshot.violation or "VMs are starting, stopping or migrating there"
        for vm in snapshot.instances:
            if vm.spec.ve in self._jobs:
                yield f"it runs the job {vm.spec.ve}"
            elif vm.state is not VmState.RUNNING:
                yield f"{vm.spec.id} is {vm.state} there"
            elif vm.spec.id in self._trial.pinned:
                yield f"{vm.spec.id} cannot migrate"


def _job_vms(
    survey: Surveyed, jobs: Iterable[VjobRecord], waiting: Iterable[VjobRecord]
) -> Iterator[Instance]:
    """The VMs of running and waiting jobs, with the CPU that the queue may reserve for them."""
    declared_pct = {job.vjob.name: job.vjob.cpu_pct for job in jobs}
    for vm in (vm for snapshot in survey.snapshots.values() for vm in snapshot.instances):
        if vm.spec.ve in declared_pct and vm.state is VmState.RUNNING:
            yield replace(vm, demand=replace(vm.demand, cpu_pct=vm.spec.held_pct(declared_pct[vm.spec.ve])))
    for job in waiting:
        for spec in job.vjob.vms:
            yield Instance(
                spec, None, VmState.READY, Resources(spec.held_pct(job.vjob.cpu_pct), spec.plain_mib)
            )

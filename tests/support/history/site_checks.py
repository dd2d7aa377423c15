"""The invariants that concern several sites."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator
from dataclasses import dataclass
from itertools import count
from math import inf

from lucos.hypervisors.simulated.disks import HostDisk
from lucos.hypervisors.simulated.host import Domain
from lucos.model import VmState
from lucos.simulator.cells import SimulatedCell
from lucos.simulator.cluster import SimulatedCluster
from lucos.simulator.invariants.ves import Fail
from lucos.simulator.invariants.volumes import VolumeInvariants

POLL_S, CONTACT_S = 2.0, 150.0
"""A site stops what another has taken over within `CONTACT_S` of contact in either direction."""


@dataclass
class Takeover:
    """The site `by` has declared a VE of another site lost. An unanswered command is not `certain`.

    `volumes` are those that `by` may have taken, with a data disk that was detached after the last copy.
    """

    by: str
    volumes: Collection[str] = ()
    certain: bool = False
    contact_s: float = 0.0


class SingleRuns:
    """No VM runs twice, except in a site that was declared lost and cannot know that yet."""

    def __init__(self, cluster: SimulatedCluster, in_contact: Callable[[str, str], bool], fail: Fail) -> None:
        self.takeovers: dict[tuple[str, str], Takeover] = {}  # by the lost site and the VE
        self._cluster, self._in_contact, self._fail = cluster, in_contact, fail
        cluster.fleet.on_run.append(self._check)
        self._poll()

    def takeover_of(self, domain: Domain) -> Takeover | None:
        return self.takeovers.get((domain.host.site, domain.spec.ve))

    def _poll(self) -> None:
        self._cluster.simulation.schedule(POLL_S, self._poll)
        for (site, ve), takeover in self.takeovers.items():
            if takeover.contact_s < CONTACT_S:
                takeover.contact_s = (
                    takeover.contact_s + POLL_S if self._in_contact(site, takeover.by) else 0.0
                )
                continue
            for host in (host for cell in self._cluster.cells if cell.name == site for host in cell.names):
                for domain in self._cluster.fleet.host(host).domains.values():
                    self._check(domain)
                    if takeover.certain and (domain.spec.ve, domain.state) == (ve, VmState.RUNNING):
                        self._fail(10, f"{domain.spec.id} runs on {host}, but {takeover.by} has taken over")

    def _check(self, domain: Domain) -> None:
        fleet = self._cluster.fleet
        fleet.broken.clear()  # it knows no excuse
        running = [it for it in fleet.lives(domain.spec.id) if it.state is VmState.RUNNING]
        aware = [it for it in running if not (lost := self.takeover_of(it)) or lost.contact_s >= CONTACT_S]
        if len(aware) > 1 or len({it.host.site for it in running}) < len(running):
            self._fail(10, f"{domain.spec.id} runs on {[it.host.name for it in running]}")


class SiteVolumes(VolumeInvariants):
    """The volumes of one site. Each continues with the last flushed block, whichever site has written it."""

    def __init__(self, whole: AllVolumes, cluster: SimulatedCluster, fail: Fail, cell: SimulatedCell) -> None:
        super().__init__(cluster, fail, cell)
        self._whole, self._disks._writes = whole, whole.numbers
        first = next(iter(whole.values()), self)
        self.latest, self._began_s, self._allowed = first.latest, first._began_s, first._allowed
        self._twice = first._twice

    def in_use(self) -> Iterator[tuple[Domain, HostDisk]]:
        return (each for each in super().in_use() if not self._whole.runs.takeover_of(each[0]))

    def done(self, names: Iterable[str]) -> None:
        self._check_writers()  # a takeover that was then refused may have hidden the new writer
        super().done(names)

    def _check_beginning(self, domain: Domain, disk: HostDisk) -> None:
        own, self.troubled_s = self._owed, self._whole.troubled_s
        self._owed = self._whole.flushed
        try:
            super()._check_beginning(domain, disk)
        finally:
            self._owed = own

    def _check_seals(self) -> None:
        self.troubled_s = self._whole.troubled_s
        super()._check_seals()


class AllVolumes(dict[str, SiteVolumes]):
    """By site. `flushed` has the volume of each write."""

    def __init__(self, cluster: SimulatedCluster, runs: SingleRuns, fail: Fail) -> None:
        self.runs, self.numbers, self.troubled_s = runs, count(1), -inf
        self.flushed: dict[int, str] = {}
        for cell in cluster.cells:
            self[cell.name] = SiteVolumes(self, cluster, fail, cell)

    def in_use(self) -> Iterator[tuple[Domain, HostDisk]]:
        return (each for site in self.values() for each in site.in_use())

    def write(self, disk: HostDisk) -> int:
        if (number := self[disk.host.site].write(disk)) and not disk.fresh:
            self.flushed[number] = disk.volume
        return number

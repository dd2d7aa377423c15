"""Simulated live migrations between cells, by the rules of `actors.crossing`.

A crossing has the bandwidth of the slower host to itself, and sends the guest's memory once.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator

from msgspec.structs import replace

from lucos.actors.crossing import ContinueVm, Crossing, Machine, SendVm
from lucos.common.errors import LucError, OperationFailed, Refused, Unreachable
from lucos.hypervisors.simulated.disks import STEP_S, Disks
from lucos.hypervisors.simulated.guests import Guests
from lucos.hypervisors.simulated.host import RUNNING, Domain, FleetSettings, Host
from lucos.hypervisors.simulated.migration import Finish
from lucos.hypervisors.simulated.progress import OnProgress
from lucos.model import VmState


class Crossings:
    def __init__(self, guests: Guests, settings: FleetSettings, disks_of: Callable[[Host], Disks]) -> None:
        self._guests, self._settings, self._disks_of = guests, settings, disks_of
        self._simulation = guests.simulation
        self._sending: dict[Domain, Domain] = {}

    def describe(self, host: Host, vm: str) -> Machine:
        domain = host.idle_domain(vm, uploaded=True)
        if domain.state not in (RUNNING, VmState.PAUSED):
            raise Refused(f"{vm} is {domain.state}", hint="only a running or paused VM migrates live")
        return replace(Machine.of(domain.spec), paused=domain.state is VmState.PAUSED)

    def send(self, host: Host, request: SendVm, finish: Finish, tell: OnProgress) -> None:
        steps = self._transfer(host, request, tell)

        def advance() -> None:
            try:
                self._simulation.schedule(next(steps), advance)
            except StopIteration:
                finish(None, 1000.0 * self._settings.switch_s)
            except LucError as error:
                finish(error, 0.0)

        advance()

    def abort(self, host: Host, vm: str = "") -> None:
        """Break the transfers from and to a host, or only that of `vm`."""
        for leaving, arriving in [*self._sending.items()]:
            if host in (leaving.host, arriving.host) and vm in ("", leaving.spec.id):
                del self._sending[leaving]

    def release(self, host: Host, request: ContinueVm) -> None:
        domain = host.domain(request.vm)
        if (crossing := domain.crossing) is None:
            return
        crossing.check_release(request)
        self.abort(host, request.vm)
        domain.crossing, domain.incoming = None, False
        host.changed(domain)
        if crossing.begun and not domain.cold:
            self._guests.enter(domain, VmState.PAUSED if crossing.paused else RUNNING)
            if crossing.source:
                host.notify(domain, "arrived", crossing.source)

    def _transfer(self, host: Host, request: SendVm, tell: OnProgress) -> Iterator[float]:
        vm = request.vm
        machine = self.describe(host, vm)
        leaving, target = host.domains[vm], self._guests.hosts.get(request.host)
        leaving.crossing = crossing = Crossing(request.key, paused=machine.paused)
        host.changed(leaving)
        arriving = target.domains.get(vm) if target else None
        awaited = arriving.crossing if arriving and arriving.incoming else None
        if not (target and arriving and awaited) or awaited.key != request.key or awaited.begun:
            raise Refused(f"{request.host} does not await {vm}")
        awaited.begun, self._sending[leaving] = True, arriving

        def passing(duration_s: float) -> Iterator[float]:
            yield duration_s
            if not (target.up and self._simulation.network.connects(host.name, target.name)):
                yield self._settings.keepalive_s
                raise Unreachable(f"{target.name} does not answer {host.name}")
            ends = host.domains.get(vm), target.domains.get(vm), self._sending.get(leaving)
            if ends != (leaving, arriving, arriving) or leaving.frozen or arriving.frozen:
                raise OperationFailed(f"the migration of {vm} to {request.cell} was aborted")

        try:
            written_mib = sum(disk.data.written for disk in self._disks_of(host).of(leaving))
            left_s = (leaving.used_mib + written_mib) / min(
                host.sending.capacity_mibps, target.receiving.capacity_mibps
            )
            while left_s > 0.0:
                tell(f"{left_s:.0f} s left")
                yield from passing(min(left_s, STEP_S))
                left_s -= STEP_S
            while leaving.busy or leaving.uploading:
                tell("waiting for its checkpoint")
                yield from passing(STEP_S)
            crossing.begun = True
            self._guests.enter(leaving, VmState.PAUSED)
            yield from passing(self._settings.switch_s)
            self._copy(leaving, arriving)
            awaited.complete = True
            yield from passing(self._simulation.network.rtt_s(host.name, target.name))
            crossing.complete = True
        finally:
            if self._sending.get(leaving) is arriving:
                del self._sending[leaving]

    def _copy(self, leaving: Domain, arriving: Domain) -> None:
        contents = {disk.volume: disk.data for disk in self._disks_of(leaving.host).of(leaving)}
        disks, own = self._disks_of(arriving.host), arriving.disk
        for disk in disks.of(arriving):
            disks.overwrite(disk, contents.get(disk.volume, leaving.disk))
        leaving.saved(arriving.host).hand_over(arriving)
        arriving.disk = own

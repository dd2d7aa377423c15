"""Simulated actions that take long: they report their progress, and stall by the same rule as real ones."""

from __future__ import annotations

from collections.abc import Callable

from lucos.actors.simulated import Simulation
from lucos.common.errors import LucError, OperationFailed
from lucos.hypervisors.simulated.host import Domain, FleetSettings
from lucos.hypervisors.timeouts import StallDetector, Step, power_cut, report_pause_s, shutting_down

OnProgress = Callable[[str], None]
Then = Callable[[LucError | None], None]


class LongActions:
    """Simulates slow actions.

    Memory transfers of the VMs in `stalled` make no progress. `shutdowns_s` and `flushes_s` map slow guests
    to their delays.
    """

    def __init__(self, simulation: Simulation, settings: FleetSettings) -> None:
        self._simulation = simulation
        self._rates_mibps = {
            "saving": settings.save_mibps,
            "loading": settings.save_mibps,
            "storing": settings.store_mibps,
            "fetching": settings.store_mibps,
        }
        self.stalled: set[str] = set()
        self.shutdowns_s: dict[str, float] = {}
        self.flushes_s: dict[str, float] = {}
        self.cut: set[Domain] = set()

    def transfer(self, domain: Domain, ways: tuple[str, ...], tell: OnProgress, then: Then) -> None:
        """Run the memory transfer phases `ways` in sequence. A phase without a rate takes no time."""
        ways = tuple(way for way in ways if self._rates_mibps[way])
        if not ways:
            then(None)
            return
        simulation, began_s, total_mib = self._simulation, self._simulation.now_s, domain.used_mib
        detector = StallDetector(began_s, total_mib)

        def go_on(done_mib: float) -> None:
            if done_mib >= total_mib or _has_ended(domain):
                self.transfer(domain, ways[1:], tell, then)
                return
            if domain in self.cut:
                self.cut.remove(domain)
                then(OperationFailed(f"aborted while {ways[0]} its memory"))
                return
            try:
                tell(detector.poll(simulation.now_s, Step(f"{ways[0]} its memory", done_mib, total_mib)))
            except OperationFailed as stall:
                then(stall)
                return
            pause_s = report_pause_s(simulation.now_s - began_s)
            rate_mibps = 0.0 if domain.spec.id in self.stalled else self._rates_mibps[ways[0]]
            simulation.schedule(pause_s, lambda: go_on(done_mib + rate_mibps * pause_s))

        go_on(0.0)

    def flush(self, vm: str, tell: OnProgress, then: Callable[[], None], elapsed_s: float = 0.0) -> None:
        """Wait for the writes of a VM that freezes or pauses."""
        if elapsed_s >= self.flushes_s.get(vm, 0.0):
            then()
            return
        tell("taking its checkpoint")
        pause_s = report_pause_s(elapsed_s)
        self._simulation.schedule(pause_s, lambda: self.flush(vm, tell, then, elapsed_s + pause_s))

    def shut_down(
        self, domain: Domain, timeout_s: float, tell: OnProgress, then: Callable[[str, bool], None]
    ) -> None:
        """Wait for a guest to shut down. `then` gets the note of `Performed`, and whether time ran out."""
        simulation, began_s = self._simulation, self._simulation.now_s

        def go_on() -> None:
            elapsed_s = simulation.now_s - began_s
            if domain in self.cut:
                self.cut.remove(domain)
                then(power_cut(None), False)
            elif elapsed_s >= self.shutdowns_s.get(domain.spec.id, 0.0) or _has_ended(domain):
                then("", False)
            elif elapsed_s >= timeout_s:
                then(power_cut(timeout_s), True)
            else:
                tell(shutting_down(timeout_s - elapsed_s, "its power is cut").name)
                simulation.schedule(report_pause_s(elapsed_s), go_on)

        go_on()


def _has_ended(domain: Domain) -> bool:
    return domain.host.domains.get(domain.spec.id) is not domain

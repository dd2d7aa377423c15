"""How long an overload has lasted, and that large disks wait also for low loads and in batch jobs."""

from __future__ import annotations

import pytest
from queue_stories import QueueLuc

from lucos.actors import address
from lucos.model import Resources
from lucos.resources.host.settings import HostSettings
from lucos.resources.load.anchors import PAUSE_S, OverloadClock
from lucos.resources.load.violations import MonitorSettings
from lucos.resources.messages import VOLUME_MANAGER, VolumesChanged
from lucos.resources.schedulers.consolidation import ConsolidationSettings
from lucos.resources.schedulers.dvms import DvmsSettings
from lucos.resources.schedulers.entropy import EntropySettings
from lucos.resources.schedulers.snooze import SnoozeSettings
from lucos.resources.schedulers.strategies import SchedulerSettings
from lucos.resources.schedulers.threshold import ThresholdSettings
from lucos.simulator import SimulatedCluster


def test_a_short_pause_does_not_count_and_a_long_one_ends_the_overload() -> None:
    clock = OverloadClock()
    readings = {0.0: True, 100.0: False, 110.0: False, 130.0: True, 140.0: True, 150.0: False}
    readings[151.0 + PAUSE_S] = True
    lasted_s = [clock.update(time_s, overloaded=over) for time_s, over in readings.items()]
    assert lasted_s == [0.0, 0.0, 0.0, 100.0, 110.0, 0.0, 0.0]


@pytest.mark.parametrize("strategy", ["dvms", "entropy", "snooze", "threshold"])
def test_a_host_with_large_disks_is_emptied_once_it_was_hardly_used_for_as_long(strategy: str) -> None:
    settings = SchedulerSettings(
        strategy,
        dvms=DvmsSettings(consolidate=True),
        entropy=EntropySettings(consolidate=True, consolidation=ConsolidationSettings(low_s=90.0)),
        snooze=SnoozeSettings(energy=True),
        threshold=ThresholdSettings(lower=0.2),
    )
    host = HostSettings(Resources(), monitor=MonitorSettings(underload=0.2))
    luc = SimulatedCluster.small(1, 4, scheduler=settings, host=host, overlay="oracle")
    for node in luc.names:
        luc.boot(f"ve.{node}", node, 10.0)
    luc.simulation.run(1.0)
    for node in luc.names:
        luc.fleet.host(node).domains[f"ve.{node}"].disk.written += 30_000

    def moved() -> bool:
        return any(event.kind == "migration.start" for event in luc.simulation.events)

    luc.simulation.run(300.0)
    assert not moved()
    luc.simulation.run(600.0)
    assert moved()


def test_jobs_with_large_disks_move_only_for_an_overload_that_has_lasted_as_long() -> None:
    queue = QueueLuc(2)
    fleet, names = queue.luc.fleet, [f"job{number}" for number in range(5)]
    for name in names:
        queue.submit(name, ((0.0, 3600.0),))
    queue.until_running(*(f"{name}.a" for name in names))
    queue.pass_time(30.0)
    fullest = max(map(fleet.host, queue.luc.names), key=lambda host: len(host.domains))
    for domain in fullest.domains.values():
        domain.disk.written += 20_000
    queue.simulation.transmit(fullest.name, "test", address(fullest.name, VOLUME_MANAGER), VolumesChanged())
    queue.pass_time(1.0)
    for vm in list(fullest.domains)[:3]:
        fleet.set_demand(vm, 90.0)
    queue.pass_time(150.0)
    assert not {"migration.start", "vjob.suspended"} & {event.kind for event in queue.simulation.events}
    queue.pass_time(100.0)
    assert "migration.start" in {event.kind for event in queue.simulation.events}, queue.told()
    queue.check()

"""The model's terms for busy hosts, disk load, post-copy and boots, against figures computed by hand."""

from __future__ import annotations

from typing import Any

import pytest
from simulated_hosts import Hosts

from lucos.actors.ports import Perform, Performed
from lucos.hypervisors.simulated.host import FleetSettings
from lucos.model import Boot, Migrate, VmSpec


@pytest.mark.parametrize(
    ("terms", "workload", "at_once", "busy", "expected_s"),
    [
        ({}, "disk:50", 4, "h1", 4.0),
        ({"setup_s": 2}, "idle", 4, "", 6.0),
        ({"setup_cpu_s": 2}, "idle", 4, "", 12.0),
        ({"setup_cpu_s": 2}, "idle", 1, "h2", 5.0),
        ({"copy_mibps": 50}, "idle", 4, "", 8.0),
        ({"copy_mibps": 50}, "idle", 1, "h1", 4.0),
        ({"copy_mibps": 50, "write_cpu_pct": 10}, "disk:5", 1, "", 3.0),
        ({"used_base_mib": 20, "used_share": 0.1}, "idle", 1, "", 0.3),
        ({"used_share": 0.5, "dirty_set_mib": 10}, "dirty:50", 1, "", 0.8),
        ({"disk_dirty_share": 1, "setup_s": 1}, "disk:50", 1, "", 3.0),
    ],
)
def test_migrations(terms: dict[str, Any], workload: str, at_once: int, busy: str, expected_s: float) -> None:
    hosts = Hosts(settings=FleetSettings(switch_s=0.0, downtime_max_s=0.001, **terms))
    if busy:
        hosts.boot(busy, "ve.busy", "cpu:100")
    ended: list[Performed] = []
    for n in range(at_once):
        hosts.fleet.place(VmSpec(f"ve.a{n}", "ve", "mini", 1, 100, workload), "h1")
        hosts.fleet.perform("h1", Perform(n, Migrate(f"ve.a{n}", "h1", "h2")), ended.append)
    hosts.pass_time(60.0)
    assert [done.duration_s for done in ended if done.ok] == pytest.approx([expected_s] * at_once, rel=0.01)


def test_post_copy_ends_what_pre_copy_cannot() -> None:
    hosts = Hosts(settings=FleetSettings(downtime_max_s=0.3))
    hosts.boot("h1", "ve.a", "dirty:200")
    assert not hosts.migrate().ok
    done = hosts.migrate(post_copy=True)
    assert done.ok
    assert done.duration_s == pytest.approx(1.0 + 0.9 + 0.03 + 0.9)


def test_a_migration_aborted_in_its_setup_sends_nothing() -> None:
    hosts = Hosts(settings=FleetSettings(setup_cpu_s=2.0))
    hosts.boot("h1", "ve.a")
    hosts.start_migration()
    hosts.fleet.abort_migration("h1", "ve.a")
    hosts.pass_time(10.0)
    assert (hosts.fleet.running(), hosts.fleet.migrated_mib) == ({"ve.a": ["h1"]}, 0.0)


@pytest.mark.parametrize(
    ("count", "beside", "expected_s"),
    [(1, "idle", 3), (4, "idle", 12), (1, "cpu:100", 5), (1, "disk:100", 4)],
)
def test_boots_compete(count: int, beside: str, expected_s: float) -> None:
    hosts = Hosts(settings=FleetSettings(boot_s=0.0, boot_cpu_s=2.0, boot_read_mib=100.0, disk_mibps=100.0))
    hosts.fleet.place(VmSpec("ve.b", "ve", "mini", workload=beside), "h1")
    for n in range(count):
        hosts.tell("h1", Perform(n, Boot(f"ve.a{n}", "h1"), VmSpec(f"ve.a{n}", "ve", "mini")))
    hosts.simulation.run(60.0, stop=lambda: hosts.fleet.answers("h1", "ve.a0"))
    assert hosts.simulation.now_s == pytest.approx(expected_s, abs=0.02)

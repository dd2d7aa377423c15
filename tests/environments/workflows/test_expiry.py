"""How long disks stay in the trash, in a cluster whose hosts let hours pass."""

from __future__ import annotations

import pytest
from test_stop_ve import start
from ve_stories import Story

from lucos.environments import reconciler
from lucos.environments.messages import ManageAside
from lucos.environments.workflows.disks import expiry
from lucos.model import Restart
from lucos.resources.messages import ENVIRONMENTS
from lucos.volumes import settings

HOUR_S = 20.0
"""An hour, so that days take few events."""
DB = "shop.db"


@pytest.fixture
def quick(monkeypatch):
    monkeypatch.setattr(expiry, "STEP_S", HOUR_S)
    monkeypatch.setattr(reconciler, "TEND_S", 1.0)
    monkeypatch.setattr(settings, "HOUR_S", HOUR_S / 6)
    story = Story()
    yield story
    story.check()


def times_s(story, kind):
    return [event.time_s for event in story.luc.simulation.events if event.kind == kind]


def lose_a_disk(story):
    story.started("shop", "db", restart=Restart.ON_FAILURE)
    home = story.where(DB)
    story.disk(DB).written = 5
    story.luc.crash_host(home)
    story.until(lambda: bool(story.where(DB)))
    return home


def test_a_removed_disk_goes_after_a_day_and_an_event(quick):
    quick.started("shop", "db")
    quick.manage("remove", "shop")
    removed_s = quick.luc.simulation.now_s
    quick.until(lambda: not quick.lineage(DB).seed, 300.0)
    (warned_s,), (deleted_s,) = times_s(quick, "volume.expiring"), times_s(quick, "volume.deleted")
    assert deleted_s >= removed_s + 24 * settings.HOUR_S
    assert deleted_s >= warned_s + HOUR_S
    assert not any(key.startswith("undo") for key in quick.luc.registry.records)
    assert not any(quick.luc.fleet.disks.on.values())


def test_no_time_runs_for_a_disk_whose_host_is_unreachable(quick):
    home = lose_a_disk(quick)
    quick.pass_time(5 * HOUR_S)
    assert [volume.kept_s for volume in quick.lineage(DB).trash] == [0.0]
    quick.luc.repair_host(home)
    quick.until(lambda: quick.lineage(DB).trash[0].kept_s > 0)


@pytest.mark.parametrize("purged", [False, True])
def test_the_store_keeps_the_bases_of_a_removed_host_while_a_volume_names_it(quick, monkeypatch, purged):
    monkeypatch.setattr(settings, "HOUR_S", HOUR_S / 84)
    quick.started("shop", "db")
    home, store = quick.where(DB), quick.luc.fleet.store
    other = next(name for name in quick.luc.names if name != home)
    quick.luc.crash_host(home)
    quick.pass_time(30.0)
    quick.remove_host(home, at=other)
    for node in (home, "diskless"):
        store.forget_host(node)
    quick.until(lambda: store.pinned == {home})
    assert not start(quick, DB, at=other, lost=True).error
    quick.pass_time(HOUR_S)
    assert store.pinned == {home}
    if purged:
        quick.wait(quick.client.tell(other, ENVIRONMENTS, lambda call: ManageAside(call, "purge")))
    else:
        quick.until(lambda: not store.pinned, 300.0)
        assert times_s(quick, "volume.expiring") < times_s(quick, "volume.deleted")
    assert not store.pinned
    assert not quick.lineage(DB).trash


def test_a_full_drive_costs_what_undo_needs_and_no_disk_that_lost(story):
    home = lose_a_disk(story)
    story.luc.repair_host(home)
    story.started("test", "a", "b", "c")
    story.manage("remove", "test")
    story.pass_time(10.0)
    on_hosts = [vm for vm in ("test.a", "test.b", "test.c") if story.lineage(vm).trash]
    assert on_hosts
    story.luc.fleet.disks.full.update(story.luc.names)
    story.luc.fleet.store.full = True
    story.until(lambda: not any(story.lineage(vm).trash for vm in on_hosts), 700.0)
    assert [volume.hosts for volume in story.lineage(DB).trash] == [(home,)]

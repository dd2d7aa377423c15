"""VEs that are made of restored disks, on simulated hosts. A checkpoint's versions stand for those disks."""

import json

import pytest
from msgspec.structs import replace
from ve_stories import Story

from lucos.environments.backups import contents
from lucos.environments.backups.restore import CreateVe, DiscardVe
from lucos.environments.messages import ENVIRONMENTS, CheckpointVe, RestoreVe, SwitchVe
from lucos.environments.reconciler import Reconciler
from lucos.environments.records.checkpoints import FOR_BACKUP
from lucos.environments.vefile.reader import parse_ve
from lucos.model import VeCheckpoint, from_json
from lucos.simulator import cluster

FILE = """
[ve]
name = "shop"
image = "mini"
tags = ["prod"]
[[vm]]
name = "db"
[network]
uplink = true
[[publish]]
port = 8080
to = "db:80"
[[disk]]
name = "orders"
vm = "db"
size_gib = 1
"""


def ask(story, kind, *arguments, **more):
    return story.wait(story.client.tell("h1", ENVIRONMENTS, lambda c: kind(c, *arguments, **more)))


def newest(story):
    records = story.luc.registry.records
    return from_json(
        records[max(key for key in records if key.startswith("checkpoint/"))].value, VeCheckpoint
    )


@pytest.fixture
def story():
    story = Story(2)
    assert not story.run(parse_ve(FILE)).error
    story.disk("shop.db").written = 7
    assert not ask(story, CheckpointVe, "shop").error
    story.disk("shop.db").written = 8
    return story


def copy(story):
    saved = newest(story)
    ve, names = contents.copy_of(contents.as_new(saved.ve), "test", ["orders"])
    return ve, {names[name]: version for name, version in saved.disks.items()}


def test_a_copy_takes_nothing_from_the_original(story):
    saved, shop = newest(story), story.records["ve/shop"]
    assert "exists already" in ask(story, CreateVe, contents.as_new(saved.ve), saved.disks).error
    assert not ask(story, CreateVe, *copy(story)).error
    test = story.records["ve/test"]
    assert (story.disk("test.db").written, story.disk("shop.db").written) == (7, 8)
    assert (test.published, test.tags, test.source) == ((), None, "")
    assert test.network.subnet != shop.network.subnet
    assert test.vms[0].uuid != shop.vms[0].uuid
    assert [(disk.name, disk.seen_as) for disk in test.vms[0].disks] == [("orders-2", "orders")]

    assert not ask(story, DiscardVe, "test").error
    story.until(lambda: not [k for k in story.luc.registry.records if "test" in k or "orders-2" in k])
    assert story.records == {"ve/shop": shop}


def test_a_restore_that_fails_leaves_no_ve(story):
    ve, sources = copy(story)
    assert ask(story, CreateVe, ve, sources | {"orders-2+disk": "gone+disk@9"}).error
    assert [*story.records] == ["ve/shop"]
    assert "disk/orders-2" not in story.luc.registry.records
    assert not ask(story, CreateVe, ve, sources).error


def test_luc_restore_passes_over_the_checkpoint_of_a_backup(story):
    assert not story.manage("shutdown", "shop").error
    assert not ask(story, CheckpointVe, "shop", f"{FOR_BACKUP}nas", time_s=1.0).error
    assert newest(story).disks.keys() == {"shop.db", "orders+disk"}
    assert not ask(story, RestoreVe, "shop").error
    assert story.disk("shop.db").written == 7


def test_the_schedule_of_checkpoints_outlasts_restarts_of_the_agent(monkeypatch):
    def with_clock(world, **more):
        return Reconciler(world, clock=lambda: story.luc.simulation.now_s, **more)

    monkeypatch.setattr(cluster, "Reconciler", with_clock)
    story = Story(1)
    story.started("shop", "db", checkpoint_every_s=200.0)
    for _ in range(9):
        story.pass_time(70.0)
        story.luc.simulation.nodes["h1"].crash()
        story.luc.simulation.nodes["h1"].start()
    made = [event.time_s for event in story.luc.simulation.events if event.kind == "ve.checkpoint"]
    assert len(made) >= 3
    assert all(200.0 <= made[n + 1] - made[n] < 265.0 for n in range(len(made) - 1))


@pytest.mark.parametrize("host", ["h1", "h2"])
def test_a_stopped_vm_gets_its_disks_without_a_start(story, host):
    def holders():
        records = story.luc.registry.records
        found = [json.loads(records[f"volume/{name}/"].value) for name in sources]
        return [str(it) for it in found]

    ve, sources = copy(story)
    answer = ask(story, CreateVe, replace(ve, off=("test.db",)), sources, hosts={"test.db": host})
    assert [it.note for it in answer.outcomes] == ["it was stopped"]
    story.until(lambda: all(f"['{host}']" in it and "'closed'" in it for it in holders()))
    assert not ask(story, SwitchVe, "test", "start", ("test.db",)).error
    assert story.disk("test.db").written == 7


@pytest.mark.parametrize(("named", "restored"), [("", "replicated"), ('durability = "host"', "host")])
def test_the_backup_of_a_single_host_gets_the_default_durability_of_the_cluster(story, named, restored):
    text = FILE.replace("[[vm]]", f'{named}\n[reliability]\nrestart = "on-failure"\n[[vm]]')
    shop = Story(1)
    assert not shop.run(parse_ve(text)).error
    (backed_up,) = shop.records["ve/shop"].vms
    assert backed_up.durability == "host"

    ve, sources = copy(story)
    vm = replace(ve.vms[0], leased=backed_up.leased, waits_for_host=backed_up.waits_for_host)
    ve = replace(ve, vms=(vm,), reliability=shop.records["ve/shop"].reliability)
    assert not ask(story, CreateVe, ve, sources).error
    assert story.records["ve/test"].vms[0].durability == restored
    assert story.luc.fleet.lives("test.db")[0].spec.durability == restored

"""A new image for a VM, on simulated hosts. Under the invariants, only the boot disk may lose a write."""

import re

import pytest
from msgspec.structs import replace

from lucos.api import requests
from lucos.common.errors import Refused
from lucos.environments.records.ves import VES
from lucos.environments.workflows.disks import boot_swap
from lucos.hypervisors.cloud_init import seed_files
from lucos.model import CloudInit, DataDisk
from lucos.model.ve.edits import Edits
from lucos.volumes.records import DISKS
from support.history.draws import RESTART
from support.history.scripted import described
from support.storage.volume_story import VM, Story, fill_store

NEW = requests.Edit(VM, Edits(image="v2"))
KINDS = [("", ""), ("", RESTART), ('durability = "host"', RESTART), ('durability = "every 10 s"', "")]


def spec(story):
    return story.ves()["a"].vms[0]


def boot_id(story):
    return story.invariants.lineages[VM].current.id


def writes(story):
    return next(disk.data.writes for _, disk in story.invariants.in_use() if disk.volume == VM)


def changed(story, **fields):
    return replace(story.ve, vms=tuple(replace(vm, **fields) for vm in story.ve.vms))


def apply(story, ve):
    proposal = story.do(requests.Plan(ve))
    story.do(requests.Apply(ve, proposal.plan, reimage=proposal.reimaged), *proposal.reimaged)


@pytest.mark.parametrize("kind", KINDS)
def test_the_old_disk_goes_to_the_trash_and_returns(kind, monkeypatch):
    story = Story(*kind, vms="xy", disk="d")
    if not kind[0]:
        fill_store(monkeypatch)
    old, had, was, other = boot_id(story), writes(story), spec(story), story.fleet.lives("a.y")
    (outcome,) = story.do(NEW, VM).outcomes
    assert f"luc trash restore disk {old}" in outcome.note
    assert had.isdisjoint(writes(story))
    assert (spec(story), story.fleet.where(VM)) == (replace(was, image="v2"), story.home)
    story.write()
    new, newer = boot_id(story), writes(story)

    story.do(requests.Recover(old, restart=True), VM)
    assert had <= writes(story)
    assert spec(story).image == "mini"
    story.do(requests.Recover(new, restart=True), VM)
    assert newer <= writes(story)
    assert (spec(story).image, story.fleet.lives("a.y")) == ("v2", other)
    story.end()


def test_a_client_that_does_not_confirm_loses_nothing():
    story = Story(disk="d")
    before, ve = story.ves(), changed(story, image="v2")
    proposal = story.do(requests.Plan(ve))
    assert "goes to the trash" in proposal.settings[0]
    assert "the data disks (d), addresses" in proposal.settings[0]
    assert "--replace-disks" in story.type("apply", requests.Apply(ve, proposal.plan)).error
    assert (story.ves(), story.trash()) == (before, [])


def test_the_same_image_replaces_a_disk_only_on_request():
    story = Story()
    old = boot_id(story)
    assert not story.do(requests.Edit(VM, Edits(image="mini"))).proposal.reimaged
    story.do(requests.Edit(VM, Edits(reimage=True)), VM)
    assert [volume.id for _, volume in story.trash()] == [old]


def test_a_protected_vm_keeps_its_disk():
    story = Story()
    story.do(requests.Edit(VM, Edits(protected=True)))
    assert "is protected" in story.type("set", NEW).error


def test_a_file_that_is_refused_stops_no_vm():
    story = Story()
    story.do(requests.Run(other := described("b", "x", 0, "d")))
    before, ve = story.ves(), changed(story, image="v2", disks=other.vms[0].disks)
    request = requests.Apply(ve, story.do(requests.Plan(ve)).plan, reimage=(VM,))
    assert "b.x" in story.type("apply", request).error
    assert (story.ves(), story.fleet.where(VM)) == (before, story.home)


def test_a_refusal_before_the_shutdown_leaves_no_new_data_disk(monkeypatch):
    async def refuse(*_):
        raise Refused("a is busy")

    monkeypatch.setattr(boot_swap, "check_ended", refuse)
    story = Story()
    ve = changed(story, image="v2", disks=(DataDisk("new", 1),))
    request = requests.Apply(ve, story.do(requests.Plan(ve)).plan, reimage=(VM,))
    assert story.type("apply", request).error == "a is busy"
    assert DISKS.key("new") not in story.luc.registry.records


def test_the_new_disk_may_be_smaller():
    story = Story()
    story.do(requests.Edit(VM, Edits(disk_gib=50)))
    old = boot_id(story)
    story.do(requests.Edit(VM, Edits(image="v2", disk_gib=10)), VM)
    assert spec(story).disk_gib == 10
    story.do(requests.Recover(old, restart=True), VM)
    assert spec(story).disk_gib == 50


@pytest.mark.parametrize("vms", ["x", "xy"])
@pytest.mark.parametrize("halt", [requests.Stop, requests.Suspend, requests.Pause])
def test_a_vm_that_does_not_run_ends_up_stopped(halt, vms):
    story = Story("", RESTART, vms, disk="d")
    had = writes(story)
    story.do(halt("a"))
    story.do(NEW, VM)
    story.pass_time(30.0)
    assert not story.fleet.lives(VM)
    if vms == "xy" and halt is not requests.Stop:
        story.do(requests.Resume("a"))
    story.do(requests.Start("a"))
    assert had.isdisjoint(writes(story))
    story.end()


def test_cloud_init_sees_a_new_instance_with_the_same_host_key():
    story = Story(disk="d")
    apply(story, changed(story, cloud_init=CloudInit("#!/bin/sh\nmkfs.ext4 /dev/vdb")))
    assert "could erase the disk d" in story.type("set", NEW).error
    old, before = boot_id(story), seed_files(spec(story))
    guarded = CloudInit("#!/bin/sh\nblkid /dev/vdb || mkfs.ext4 /dev/vdb")
    apply(story, ve := changed(story, image="v2", cloud_init=guarded))
    after = seed_files(spec(story))
    assert after["meta-data"] != before["meta-data"]
    assert re.search(r"ssh-ed25519 [\w+/]+", before["vendor-data"])[0] in after["vendor-data"]
    apply(story, ve)
    assert seed_files(spec(story))["meta-data"] == after["meta-data"]
    story.do(requests.Recover(old, restart=True), VM)
    assert seed_files(spec(story))["meta-data"] == before["meta-data"]


@pytest.mark.parametrize("kind", KINDS)
def test_checkpoints_are_restored_across_the_change(kind, monkeypatch):
    story = Story(*kind, disk="d")
    if not kind[0]:
        fill_store(monkeypatch)
    first = writes(story)
    story.do(requests.Checkpoint("a"))
    story.do(NEW, VM)
    story.write()
    second = writes(story)
    story.do(requests.Checkpoint("a"))
    one, two = (requests.Restore("a", it.number) for it in story.checkpoints())
    for request in (one, requests.Undo("a"), one, two):
        story.do(request, VM, "d+disk")
        image, has, lacks = ("mini", first, second) if request is one else ("v2", second, first)
        assert (spec(story).image, writes(story) & (has | lacks)) == (image, has)
    story.end()


@pytest.mark.parametrize("reliability", ["", RESTART])
@pytest.mark.parametrize("back", [False, True])
@pytest.mark.parametrize(
    "write", [n if n in (4, 5) else pytest.param(n, marks=pytest.mark.slow) for n in range(1, 17)]
)
def test_a_power_cut_leaves_the_old_or_the_new_disk(write, back, reliability):
    story = Story("", reliability, disk="d")
    old, had = boot_id(story), writes(story)
    if back:
        story.do(NEW, VM)
    story.at_write(write, lambda: story.fault(story.home, "off", 20.0), VES.prefix)
    story.type("swap", requests.Recover(old, restart=True) if back else NEW, [VM], story.home)
    story.pass_time(120.0)
    if not (reliability or story.fleet.lives(VM)) and story.ves()["a"].settled:
        story.do(requests.Start("a"))
    assert writes(story) & had == (had if spec(story).image == "mini" else set())
    assert len([volume for _, volume in story.trash() if volume.boot]) <= 1
    story.end()

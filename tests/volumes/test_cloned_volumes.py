"""Clones get their data in their originals' pools, and their second copies from there."""

from __future__ import annotations

from functools import partial
from unittest.mock import AsyncMock

import pytest

from lucos.agent.operations import images
from lucos.api import requests
from lucos.api.answers import ImageVersion
from lucos.control.calls import call
from lucos.environments.messages import ENVIRONMENTS, CheckpointVe
from lucos.model.events import EventKind
from lucos.model.vm.volume import sealed
from support.history.draws import KINDS
from support.storage.volume_story import VM, Story

COPY = "b.b"
REPLICATED = next(kind for kind in KINDS if "replicated" in "".join(kind))


def writes(story: Story, volume: str) -> frozenset[int]:
    return next(disk.data.writes for _, disk in story.invariants.in_use() if disk.volume == volume)


def uploaded(story: Story) -> list[str]:
    return [name for name, image in story.store.images.items() if image.latest.data.writes]


@pytest.mark.parametrize("kind", [("", ""), REPLICATED])
@pytest.mark.parametrize("stopped", [False, True])
def test_a_clone_gets_a_replica_without_an_upload(kind: tuple[str, str], stopped: bool) -> None:
    story = Story(*kind, disk="d")
    written = writes(story, VM), writes(story, "d+disk")
    if stopped:
        story.do(requests.Stop(VM))
    story.do(requests.Clone("a", "b"))
    story.do(requests.Delete("a"), VM, "d+disk")
    story.pass_time(800.0)
    assert {COPY, "d-b+disk"} <= story.store.replicas.keys()
    if stopped:
        story.do(requests.Start("b"))
    assert written[0] <= writes(story, COPY)
    assert written[1] <= writes(story, "d-b+disk")
    assert not uploaded(story)


def test_a_clone_outlives_its_checkpoint() -> None:
    story = Story(*REPLICATED)
    written = writes(story, VM)
    story.do(requests.Checkpoint("a"))
    story.write()
    assert "no checkpoint 7" in story.type("clone", requests.Clone("a", "b", checkpoint=7)).error
    story.do(requests.Clone("a", "b", checkpoint=1))
    story.do(requests.Forget("a", 1))
    assert story.invariants.began[COPY] == written != writes(story, VM)
    assert not uploaded(story)


def test_a_suspended_vm_is_cloned_from_its_seals() -> None:
    story = Story()
    story.do(requests.Suspend("a"))
    story.do(requests.Resume("a"))
    story.write()
    written = writes(story, VM)
    story.do(requests.Suspend("a"))
    story.do(requests.Clone("a", "b"))
    assert written <= writes(story, COPY)
    assert not uploaded(story)


def test_a_lost_clone_does_not_start_from_the_store() -> None:
    story = Story()
    story.do(requests.Clone("a", "b", start=False))
    assert str(story.do(requests.Disks(volumes=True))).count(f"only on {story.home}") == 2
    story.luc.crash_host(story.home)
    story.out.add(story.home)
    story.pass_time(60.0)
    story.do(requests.Remove(story.home))
    assert "none of its data" in story.type("start", requests.Start("b", from_store=True), (COPY,)).error


def test_a_clone_that_does_not_fit_leaves_nothing() -> None:
    story = Story(disk="d")
    story.fleet.disks.drive_mib[story.home] = 1
    assert "space" in story.type("clone", requests.Clone("a", "b", start=False)).error
    story.pass_time(60.0)
    assert ([*story.ves()], [*story.disks()], story.trash()) == (["a"], ["d"], [])
    story.fleet.disks.drive_mib.clear()
    story.do(requests.Clone("a", "b"))


@pytest.mark.parametrize("restored", [False, True])
def test_a_disk_in_the_trash_becomes_a_data_disk_in_its_pool(restored: bool) -> None:
    story = Story(*REPLICATED, vms="xy")
    if restored:
        story.do(requests.Checkpoint("a"))
        story.write()
    written = writes(story, VM)
    story.do(requests.Restore("a") if restored else requests.Delete(VM), VM, "a.y")
    request, events = requests.Recover(dict(story.trash())[VM].id, "old"), []

    def recover(agent):
        story.simulation.listeners.append(agent.events.record)
        return agent.call(request, events.append)

    assert story.type("recover", recover).ok
    story.simulation.listeners.pop()
    assert (EventKind.VM_PROGRESS, "old+disk") in {(it.kind, it.subject) for it in events}
    story.do(requests.AttachDisk("old", "a.y"))
    assert written <= writes(story, "old+disk")
    assert not uploaded(story)


@pytest.mark.parametrize("detached", [False, True])
def test_a_snapshot_of_a_data_disk_stays_in_pools(detached: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    story = Story(disk="d")
    written = writes(story, "d+disk")
    if detached:
        story.do(requests.DetachDisk("d"))
    number = int(story.do(requests.SnapshotDisk("d")).image.removeprefix("d@"))
    (seal,) = story.store.replicas["d+disk"].seals
    if detached:
        story.do(requests.AttachDisk("d", VM))
    story.write()
    story.do(requests.DetachDisk("d"))
    story.do(requests.RevertDisk("d", number), "d+disk")
    story.do(requests.AttachDisk("d", VM))
    assert writes(story, "d+disk") == written
    assert sum(it.standalone for it in story.invariants.lineages["d+disk"].seals.values()) == 2

    monkeypatch.setattr(images, "in_worker", AsyncMock(return_value=ImageVersion("d+disk", number, 0)))
    story.do(requests.DeleteImage(f"d+disk@{number}"))
    story.pass_time(60.0)
    assert not story.invariants.copies_of(sealed("d+disk", seal))
    story.do(requests.DetachDisk("d"))
    story.do(requests.DeleteDisk("d"), "d+disk")
    story.pass_time(60.0)
    assert not uploaded(story)


@pytest.mark.parametrize("kind", [("", ""), REPLICATED])
def test_a_command_that_reads_a_running_clone_uploads_it(kind: tuple[str, str]) -> None:
    story = Story(*kind)
    written = writes(story, VM)
    story.do(requests.Clone("a", "b"))
    story.pass_time(60.0)
    story.do(requests.Store(COPY))
    assert written <= story.store.images[COPY].latest.data.writes


def lose(story: Story, host: str) -> None:
    story.luc.crash_host(host)
    story.out.add(host)
    story.pass_time(60.0)
    story.do(requests.Remove(host))
    story.take_out(host)


def test_a_snapshot_outlasts_the_rollback_of_its_lost_disk() -> None:
    story = Story(disk="d")
    story.type("checkpoint", lambda agent: call(agent, ENVIRONMENTS, partial(CheckpointVe, ve="a"), 60.0))
    story.write()
    written = writes(story, "d+disk")
    number = int(story.do(requests.SnapshotDisk("d")).image.removeprefix("d@"))
    lose(story, story.home)
    story.do(requests.Restore("a"), VM, "d+disk")
    story.do(requests.DetachDisk("d"))
    story.pass_time(130.0)
    story.do(requests.RevertDisk("d", number), "d+disk")
    story.do(requests.AttachDisk("d", VM))
    assert written <= writes(story, "d+disk")


def test_a_checkpoint_outlasts_the_replacement_of_its_lost_disk() -> None:
    story = Story(vms="xy")
    story.do(requests.Stop("a", store=True))
    story.do(requests.Delete("a"), VM, "a.y")
    old = dict(story.trash())[VM]
    story.do(requests.Run(story.ve))
    story.write()
    written, host = writes(story, VM), story.fleet.where(VM)
    story.do(requests.Checkpoint("a"))
    story.write()
    story.do(requests.Stop("a"))
    lose(story, host)
    story.do(requests.Recover(old.id), VM)
    story.pass_time(130.0)
    story.do(requests.Restore("a"), VM, "a.y")
    assert written <= writes(story, VM)

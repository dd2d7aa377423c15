"""An unreplicated VM has its data disk in a shared pool. `tests/nfs` has the disk service's part."""

from __future__ import annotations

import pytest
from msgspec.structs import replace
from test_second_copy_stories import DISK, Pooled

from lucos.api import requests
from lucos.hypervisors.simulated.disks import HostDisk
from lucos.volumes.settings import QUIET_S, REST_S
from support.storage.volume_story import VM


@pytest.fixture
def story(monkeypatch: pytest.MonkeyPatch) -> Pooled:
    story = Pooled()
    disks, replicated = story.fleet.disks, HostDisk.replicated.fget
    report, leave_behind = disks.report, disks._leave_behind

    def is_replicated(disk: HostDisk) -> bool:
        return replicated(disk) or (disk.volume == DISK and bool(disk.replica or disk.repair_turns))

    monkeypatch.setattr(HostDisk, "replicated", property(is_replicated))
    disks.report = lambda at: tuple(replace(it, shared=it.volume == DISK) for it in report(at))
    disks._leave_behind = lambda disk, replica: disk.volume == DISK or leave_behind(disk, replica)
    return story


@pytest.mark.parametrize("runs_again", [False, True])
def test_a_stop_outlasts_its_host_without_an_upload(story: Pooled, runs_again: bool) -> None:
    story.do(requests.Stop(VM))
    story.pass_time(REST_S + 3 * QUIET_S)
    if runs_again:
        story.do(requests.Start(VM))
        story.pass_time(QUIET_S)
    flushed = {*story.invariants.latest[DISK].writes}
    story.remove(story.home)
    story.do(requests.Start(VM, from_store=runs_again), *([VM] if runs_again else []))
    assert story.invariants.latest[DISK].writes >= flushed
    assert not story.uploaded


@pytest.mark.parametrize("is_lost", [False, True])
def test_a_checkpoint_is_restored_without_an_upload(story: Pooled, is_lost: bool) -> None:
    story.do(requests.Checkpoint("a"))
    story.pass_time(QUIET_S)
    if is_lost:
        story.remove(story.home)
    story.do(requests.Restore("a"), VM, DISK)
    assert story.invariants.latest[DISK].writes >= story.written[DISK]
    assert not story.uploaded

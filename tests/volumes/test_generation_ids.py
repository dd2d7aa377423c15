"""A VM's generation ID changes when its data goes back, and only then."""

from __future__ import annotations

import re
from typing import Any
from unittest.mock import AsyncMock

import pytest

from lucos.api import requests
from lucos.hypervisors.simulated.disks import Disks
from lucos.volumes import manager
from lucos.volumes.generation_ids import generation_id_of
from support.history.draws import RESTART
from support.storage.volume_story import VM, Story

DATA = "d+disk"
PLAIN, REPLICATED, STORED = ("", ""), ("", RESTART), ('durability = "every 10 s"', RESTART)


@pytest.fixture
def ids(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """The ID of each start."""
    found, begin = [], Disks.begin

    def spy(disks: Disks, domain: Any, spec: Any, image: str, volumes: Any) -> Any:
        names = (spec.id, *(disk.kept for disk in spec.disks))
        found.append(generation_id_of(volumes[name].generation_share for name in names))
        return begin(disks, domain, spec, image, volumes)

    monkeypatch.setattr(Disks, "begin", spy)
    return found


@pytest.mark.parametrize("kind", [PLAIN, REPLICATED, STORED])
def test_it_stays_while_the_data_continues(ids: list[str], kind: tuple[str, str]) -> None:
    story = Story(*kind)
    story.do(requests.CreateDisk("d", 1))
    story.do(requests.AttachDisk("d", VM))
    story.do(requests.Checkpoint("a"))
    story.do(requests.Migrate(VM, story.others[0]))
    story.do(requests.Suspend("a"))
    story.do(requests.Drain(story.others[0], wait=False))
    story.do(requests.Resume("a"))
    story.do(requests.Stop("a"))
    story.pass_time(600.0)
    story.do(requests.Start("a"))
    story.do(requests.Rename("a", "b", restart=True))
    assert ids[0]
    assert ids == ids[:1] * 4


@pytest.mark.parametrize("memory", [False, True])
@pytest.mark.parametrize("kind", [PLAIN, STORED])
def test_each_restore_and_undo_has_its_own(ids: list[str], kind: tuple[str, str], memory: bool) -> None:
    story = Story(*kind)
    story.do(requests.Checkpoint("a", memory=memory))
    story.do(requests.Restore("a", 1), VM)
    story.do(requests.Suspend("a"))
    story.do(requests.Restore("a", 1), VM)
    story.do(requests.Undo("a"), VM)
    story.do(requests.Start("a"))
    assert len({*ids}) == 4


@pytest.mark.parametrize("store", [False, True])
def test_a_data_disk_goes_back_alone(ids: list[str], store: bool) -> None:
    story = Story(disk="d")
    story.do(requests.Stop("a"))
    story.do(requests.DetachDisk("d"))
    snapshot = story.do(requests.SnapshotDisk("d", store=store))
    story.do(
        requests.RevertDisk("d", int(re.findall(r"(?:@|snapshot |version )(\d+)", str(snapshot))[0])), DATA
    )
    story.do(requests.AttachDisk("d", VM))
    story.do(requests.Start("a"))
    assert len({*ids}) == 2


@pytest.mark.parametrize(("kind", "changes"), [(REPLICATED, False), (STORED, True)])
def test_only_a_failover_to_older_data_changes_it(
    ids: list[str], kind: tuple[str, str], changes: bool
) -> None:
    story = Story(*kind)
    story.invariants.allow([VM] if changes else [])
    story.luc.crash_host(story.home)
    story.pass_time(90.0)
    before, after = ids
    assert (before != after) == changes


def test_there_is_none_beside_an_earlier_release(ids: list[str], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(manager, "all_sites_upgraded", AsyncMock(return_value=False))
    Story()
    assert ids == [""]

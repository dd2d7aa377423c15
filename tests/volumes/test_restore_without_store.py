"""Restores of sealed checkpoints on simulated hosts, whose image store takes no disk."""

import pytest

from lucos.api import requests
from lucos.environments.workflows.disks import sealing
from lucos.hypervisors.simulated.disks import Disks
from lucos.images.stores.base import StoreFull
from lucos.model.ve.edits import Edits
from lucos.volumes.reverts import Need
from support.history.draws import RESTART
from support.storage.volume_story import VM, Story


@pytest.fixture
def story(monkeypatch):
    monkeypatch.setattr(
        Disks, "upload", lambda _, disks, __, then: then(StoreFull("full") if disks else None)
    )
    story = Story("", RESTART, disk="d")
    story.do(requests.Checkpoint("a"))
    story.write()
    return story


def test_disks_that_do_not_fit_together_stop_no_vm(story, monkeypatch):
    async def most(*_):
        return Need(story.home, "default", 0.6)

    monkeypatch.setattr(sealing, "revert_need", most)
    before = story.ves()
    assert "lacks the space" in story.type("restore", requests.Restore("a", 1), []).error
    assert (story.ves(), story.fleet.where(VM)) == (before, story.home)


def test_a_grown_disk_keeps_its_size(story):
    story.do(requests.Edit(VM, Edits(disk_gib=50)))
    story.do(requests.Restore("a", 1), VM, "d+disk")
    assert story.ves()["a"].vms[0].disk_gib == 50

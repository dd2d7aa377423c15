"""The store has none of a restored disk's data, so no command falls back on it."""

from __future__ import annotations

from msgspec.structs import replace

from lucos.api import requests
from support.storage.volume_story import VM, Story


class Restored(Story):
    def __init__(self) -> None:
        super().__init__()
        self.do(requests.Checkpoint(VM))
        self.write()
        self.do(requests.Stop(VM))
        look_up = self.store.look_up
        self.store.look_up = lambda name: replace(look_up(name), empty=True)

    def lose_host(self) -> None:
        self.luc.crash_host(self.home)
        self.out.add(self.home)
        self.pass_time(60.0)
        self.do(requests.Remove(self.home))
        self.take_out(self.home)


def test_a_start_from_the_store_leaves_the_only_copy_out_of_the_trash() -> None:
    story = Restored()
    written = story.invariants.latest[VM].writes
    story.lose_host()
    assert "has none of its data" in story.type("start", requests.Start(VM, from_store=True), (VM,)).error
    story.join()
    story.pass_time(60.0)
    story.do(requests.Start(VM))
    assert written <= story.invariants.latest[VM].writes
    assert story.fleet.where(VM)


def test_an_empty_image_is_not_recovered_from_the_trash() -> None:
    story = Restored()
    (disk,) = story.do(requests.Disks(volumes=True))
    story.lose_host()
    story.type("rm", requests.Delete("a"), (VM,))
    assert f"was only on {story.home}" in story.type("recover", requests.Recover(disk.id, "saved")).error

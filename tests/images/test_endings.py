"""What a VM wrote is there when it starts again, on whatever host, and however it or a host ended."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path

import pytest
from test_guests import CHUNK, HostOfDisks
from test_guests import blobs as blobs
from test_guests import hosts as hosts

from lucos.errors import OperationFailed, Refused
from lucos.images.blobs import Blobs
from lucos.images.blobs.catalogue import Catalogue
from lucos.images.blobs.collect import collect
from lucos.images.serving import ending
from lucos.images.stores.wire import Op
from lucos.lab.processes import wait_until
from support.memory_store import HookedStore, MemoryStore

VM = "shop.db"
Pair = tuple[HostOfDisks, HostOfDisks]


@pytest.fixture(autouse=True)
def quick(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ending, "ELSEWHERE_S", 0.1)
    monkeypatch.setattr(ending, "RETRY_S", 0.05)


def test_a_vm_goes_on_with_its_disk_on_another_host(hosts: Pair, blobs: Blobs) -> None:
    h1, h2 = hosts
    h1.disks.attach("a", "base", VM)
    for number, (here, there) in enumerate(((h1, h2), (h2, h1), (h1, h2)), 2):
        disk, following = "abcd"[number - 2 : number]
        here.write(disk, number)
        here.end(disk, VM)
        assert not list((here.folder / "disks").iterdir())
        collect(blobs)
        there.disks.attach(following, "base", VM, again="left")
        assert there.has(following, number, 0)
        assert there.has(following, 1, 7)


def test_a_vm_that_never_had_a_disk_begins_with_its_image(hosts: Pair) -> None:
    for again in ("left", "last"):
        assert hosts[0].disks.attach(again, "base", VM, again=again) == {"ready": "up"}
        assert hosts[0].has(again, 1, 0)
        hosts[0].end(again, VM)


def test_what_is_still_on_a_host_is_waited_for_or_given_up(hosts: Pair) -> None:
    """h1 has died: who says so gets what the store has, and nobody gets it by mistake."""
    h1, h2 = hosts
    h1.disks.attach("a", "base", VM)
    h1.write("a", 2)
    h1.end("a", VM)
    h1.disks.attach("b", "base", VM, again="left")
    h1.write("b", 3)
    with pytest.raises(Refused, match="still has what was written"):
        h2.disks.attach("c", "base", VM, again="left")
    h2.disks.attach("c", "base", VM, again="last")
    assert h2.has("c", 2, 0)
    h2.write("c", 4)
    # What is left on h1 when that is back is of a life that is over.
    h2.end("c", VM)
    h1.end("b", VM)
    h1.disks.attach("d", "base", VM, again="left")
    assert h1.has("d", 4, 0)


def test_nothing_is_kept_of_a_fresh_disk(hosts: Pair, blobs: Blobs) -> None:
    h1, _ = hosts
    h1.disks.attach("a", "base", VM, fresh=True)
    h1.write("a", 2)
    h1.end("a", VM)
    assert not Catalogue(blobs).has(VM)
    assert not h1.keys("lives/") + h1.keys("pins/")


def test_a_vm_starts_again_where_it_ran_without_the_store(tmp_path: Path, blobs: Blobs) -> None:
    """Also when the disk service was started again meanwhile, which has yet to bring the disk away."""
    broken = False
    home = blobs.records.home
    assert isinstance(home, MemoryStore)

    def fail(_call: int, changes: bool) -> float:
        if broken and changes:
            raise ConnectionError
        return 1.0

    with closing(Blobs([HookedStore(home, fail)])) as there:
        host = HostOfDisks(tmp_path / "h1", there)
        host.disks.attach("a", "base", VM)
        host.write("a", 2)
        broken = True
        host.disks.end("a", VM, "base")
        assert not host.disks.ended("a", 0.1)
        assert host.disks.names() == []
        host.stop()
        host.start()
        broken = False
        host.disks.attach("b", "base", VM, again="left")
        assert host.has("b", 2, 0)
        host.end("b", VM)
        assert Catalogue(blobs).resolve(VM).version.note == "as the VM left it"
        host.stop()


def test_an_agent_that_missed_the_end_of_a_vm_need_not_know_its_name(hosts: Pair) -> None:
    h1, h2 = hosts
    h1.disks.attach("a", "base", VM)
    h1.write("a", 2)
    h1.end("a")
    h2.disks.attach("b", "base", VM, again="left")
    assert h2.has("b", 2, 0)


def test_a_start_that_failed_leaves_the_checkpoints_of_an_earlier_ve(hosts: Pair, blobs: Blobs) -> None:
    h1, _ = hosts
    h1.disks.attach("a", "base", VM)
    h1.write("a", 2)
    h1.end("a", VM)
    kept = f"{VM}@{Catalogue(blobs).resolve(VM).version.number}"
    h1.disks.attach("b", "base", VM)
    h1.write("b", 3)
    h1.disks.images.discard([VM], earlier=False)
    h1.end("b", VM)
    assert not h1.keys("lives/")
    h1.disks.attach("c", kept, "shop.other")
    assert h1.has("c", 2, 0)


@pytest.mark.parametrize("runs", [False, True])
def test_disks_are_deleted_or_stay_as_images(hosts: Pair, blobs: Blobs, runs: bool) -> None:
    h1, _ = hosts
    for disk, vm in (("a", VM), ("b", "shop.web")):
        h1.disks.attach(disk, "base", vm)
        h1.write(disk, 2)
        h1.checkpoint(disk, vm)
    if not runs:
        h1.end("a", VM)
        h1.end("b", "shop.web")
    assert h1.disks.images.discard([VM], keep=True) == ["shop-db"]
    assert h1.disks.images.discard(["shop.web", "shop.cache"]) == []
    if runs:
        h1.end("a", VM)
        h1.end("b", "shop.web")
    assert [image.name for image in Catalogue(blobs).all()] == ["base", "shop-db"]
    assert blobs.open(Catalogue(blobs).get("shop-db").blob).read(0, CHUNK) == b"\2" * CHUNK
    assert not h1.keys("lives/")
    h1.disks.attach("c", "base", VM, again="left")
    assert h1.has("c", 1, 0)
    h1.write("c", 3)
    h1.end("c", VM)
    assert h1.disks.images.discard([VM], keep=True) == ["shop-db-2"]


def test_a_service_that_restarts_after_a_move_fetches_the_rest_of_the_disk(hosts: Pair) -> None:
    h1, h2 = hosts
    h1.disks.attach("a", "base", VM)
    h1.qemu("a", f"write -P 2 {3 * CHUNK} {CHUNK}")
    written = h1.read("a")
    h1.disks.send("a", h2.address)
    read = h1.handlers.pop(Op.DISK_READ)
    h2.disks.take("a")
    h2.stop()
    h1.handlers[Op.DISK_READ] = read
    h2.start()
    assert h2.read("a")[::CHUNK] == written[::CHUNK]


def test_a_vm_that_moved_starts_again_only_with_all_of_its_disk(hosts: Pair) -> None:
    h1, h2 = hosts
    h1.disks.attach("a", "base", VM)
    h1.write("a", 2)
    h1.disks.send("a", h2.address)
    read = h1.handlers.pop(Op.DISK_READ)
    h2.disks.take("a")
    h2.disks.end("a", VM, "base")
    with pytest.raises(OperationFailed, match="still on its former host"):
        h2.disks.attach("b", "base", VM, again="left")
    h1.handlers[Op.DISK_READ] = read
    wait_until(lambda: not (h1.folder / "disks" / "a").exists(), 30.0, "the copy of the disk")
    h2.disks.attach("b", "base", VM, again="left")
    assert h2.has("b", 2, 0)

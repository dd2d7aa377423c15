"""Disks from earlier releases, which have no label and opaque names."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path

import msgspec
import pytest
from test_endings import FIRST, VM, Outage, Pair, first_byte
from test_guests import CHUNK, HostOfDisks
from test_guests import blobs as blobs
from test_guests import hosts as hosts

from lucos.actors.disks import LocalDisk, StoredImage
from lucos.disks.guest.attachment import Attach
from lucos.disks.guest.folders import Label
from lucos.disks.guest.generations import Generations
from lucos.images.blobs import Blobs
from lucos.images.stores import StoreAway
from lucos.images.stores.wire import Op
from lucos.lab.processes import wait_until
from lucos.model.vm.volume import NAMELESS
from lucos.volumes.lineage import Lineage, Why
from lucos.volumes.reports import reported


def upgrade(host: HostOfDisks, **files: str) -> None:
    """The disk `a` has only these files beside it when the service starts."""
    host.stop()
    (host.folder / "disks/a.record").unlink()
    for suffix, text in files.items():
        (host.folder / f"disks/a.{suffix}").write_text(text)
    host.start()


@pytest.fixture
def host(hosts: Pair) -> HostOfDisks:
    hosts[0].disks.attach(Attach("a", "base", VM))
    hosts[0].write("a", 2)
    return hosts[0]


def test_a_running_disk_is_labelled_by_its_vm(host: HostOfDisks) -> None:
    upgrade(host)
    assert host.has("a", 2, 0)
    host.inventory.list({"a": msgspec.to_builtins(Label(VM, "base", fresh=True))})
    host.disks.end("a")
    assert not host.listed()


@pytest.mark.parametrize(
    "files",
    [
        {},
        {"ended": "\n"},
        {"ended": f"{VM}\nbase"},
        {"begun": VM},
        {"ended": "\n", "replicated": f"{VM}\nbase"},
    ],
    ids=["ended unseen", "ended unnamed", "not uploaded", "begun", "replicated"],
)
def test_a_disk_without_a_vm_is_found_and_stored(
    host: HostOfDisks, blobs: Blobs, files: dict[str, str]
) -> None:
    if "begun" in files:
        Generations(blobs).begin(VM, "the-one-before")
    upgrade(host, **files)
    found = host.listed()["a"]
    assert (found.volume, found.unsaved_bytes) == (VM, CHUNK)
    assert (found.ended, found.served, found.untold) == (
        "ended" in files,
        "ended" not in files,
        "begun" in files,
    )
    host.disks.shut("a")
    assert host.store("a", VM)
    assert (first_byte(blobs, VM), Generations(blobs).writer(VM), Generations(blobs).is_open(VM)) == (
        2,
        "a",
        False,
    )


def test_a_disk_that_began_without_the_store_yields_to_one_of_this_release(host: HostOfDisks) -> None:
    host.disks.attach(Attach(FIRST, "base", VM))
    upgrade(host, begun=VM, ended=f"{VM}\nbase")
    assert host.listed()["a"].untold
    assert host.store("a", VM) == 0


def test_a_fresh_disk_that_had_ended_goes(hosts: Pair) -> None:
    host = hosts[0]
    host.disks.attach(Attach("a", "base", VM, fresh=True))
    upgrade(host, ended=f"{VM}\nbase")
    wait_until(lambda: not host.listed() and not host.keys("lives/"), 30.0, "its deletion")


def test_both_copies_of_a_moving_disk_are_found(host: HostOfDisks, hosts: Pair) -> None:
    h2 = hosts[1]
    upgrade(host)
    host.disks.outgoing.send("a", h2.address)
    read = host.handlers.pop(Op.DISK_READ)
    h2.disks.incoming.take("a")
    assert [(disk.volume, disk.left) for each in hosts for disk in each.listed().values()] == [
        (VM, True),
        (VM, False),
    ]
    host.handlers[Op.DISK_READ] = read
    h2.end("a")
    assert first_byte(h2.blobs, VM) == 2


def test_a_left_disk_is_served_and_takes_no_writes(host: HostOfDisks) -> None:
    (host.folder / "disks/a/left").write_bytes(b"")
    upgrade(host, ended=f"{VM}\nbase")
    assert host.listed()["a"].left
    assert host.disks.outgoing.read("a", 0, 1) == b"\2"
    with pytest.raises(OSError, match="shutdown"):
        host.disks.mirror("a").write(0, memoryview(b"\3"))


def test_no_name_is_guessed_while_the_store_is_unreachable(tmp_path: Path, blobs: Blobs) -> None:
    with closing(Outage(tmp_path / "h1", blobs)) as outage:
        host = outage.host
        host.disks.attach(Attach("a", "base", VM))
        host.write("a", 2)
        Generations(blobs).forget(VM)
        upgrade(host, ended="\n")
        outage.on = True
        with pytest.raises(StoreAway, match="only the store knows"):
            host.listed()
        outage.on = False
        assert host.listed()["a"].volume == NAMELESS
        outage.on = True
        assert host.listed()["a"].volume == NAMELESS
        outage.on = False
        host.store("a", "1+aside")
        assert first_byte(blobs, "1+aside") == 2


def test_a_disk_without_a_name_is_trashed() -> None:
    disk = LocalDisk("a", NAMELESS, ended=True)
    lineage = reported(Lineage(NAMELESS, "0" * 12), "h1", [disk], (), StoredImage())
    assert lineage.current is None
    assert [(volume.disk, volume.why) for volume in lineage.trash] == [("a", Why.ORPHAN)]

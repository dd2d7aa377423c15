"""A disk's record: its states, power cuts, full drives, and the marker files of earlier releases."""

from __future__ import annotations

import os
from collections.abc import Iterator
from itertools import pairwise
from pathlib import Path

import pytest
from test_endings import VM, Pair, first_byte
from test_guests import HostOfDisks
from test_guests import blobs as blobs
from test_guests import hosts as hosts
from test_read_only_drive import read_only

from lucos.common.errors import Refused, UnknownObject
from lucos.disks.guest.attachment import Attach
from lucos.disks.guest.folders import DiskFolder, Label
from lucos.disks.replicas.choice import Policy
from lucos.disks.state.record import DiskRecord, DiskState
from lucos.disks.state.record_file import BLOCK_BYTES, read_record, write_record
from lucos.images.blobs import Blobs
from support.storage.mounts import tmpfs

LABEL = {"a.volume": '{"volume":"shop.db","origin":"base","fresh":false}'}
OWNER, labelled = "shop.db\nbase", Label("shop.db", "base").record
MARKED = {
    "0.1.0 running": ({}, DiskRecord()),
    "0.1.0 passed on": ({"a.source": "h:1", "a/left": ""}, DiskRecord(DiskState.HANDED_OVER, source="h:1")),
    "0.2.0 stopped": ({"a.ended": OWNER}, DiskRecord(DiskState.STOPPED, label_hint=OWNER)),
    "0.2.0 unclaimed": ({"a.begun": "shop.db fresh"}, DiskRecord(unclaimed="shop.db fresh")),
    "0.2.0 replicated": (
        {"a.replicated": OWNER, "a/left": "committed"},
        labelled(state=DiskState.HANDED_OVER, owner=OWNER),
    ),
    "0.3.0 fresh": (
        {"a.volume": '{"volume":"v","origin":"","fresh":true}'},
        DiskRecord(volume="v", fresh=True),
    ),
    "0.3.0 renamed": (
        LABEL | {"a.replicated": "old\nbase", "a.policy": '{"other_site":true,"group":"g"}'},
        labelled(owner="old\nbase", policy=Policy(True, "g")),
    ),
    "0.3.0 withdrawn": (
        LABEL | {"a.withdrawn": "", "a.ended": "\n"},
        labelled(state=DiskState.STOPPED_WITHDRAWN),
    ),
    "0.3.0 fetched": (
        LABEL | {"a.ended": OWNER, "a/left": ""},
        labelled(state=DiskState.STOPPED_HANDED_OVER),
    ),
    "damaged label": ({"a.volume": "{", "a.ended": ""}, DiskRecord(DiskState.STOPPED)),
}


def mark(root: Path, markers: dict[str, str]) -> DiskFolder:
    (root / "a").mkdir(exist_ok=True)
    (root / "a/state.json").touch()
    for name, text in markers.items():
        (root / name).write_text(text)
    return DiskFolder(root, "a")


def fill(drive: Path) -> None:
    with (
        pytest.raises(OSError, match="No space"),
        (drive / "filler").open(
            "ab",
        ) as file,
    ):
        file.write(bytes(8 << 20))


@pytest.fixture
def small(tmp_path: Path, blobs: Blobs) -> Iterator[HostOfDisks]:
    """A host with a drive of 4 MiB, and a running disk."""
    with tmpfs(tmp_path / "d", 4 << 20) as drive:
        host = HostOfDisks(drive / "h", blobs)
        host.disks.attach(Attach("a", "base", VM))
        host.write("a", 2)
        host.disks.mirror("a").flush()
        yield host
        host.stop()


@pytest.mark.parametrize("case", MARKED)
def test_markers_become_one_record(tmp_path: Path, case: str) -> None:
    markers, record = MARKED[case]
    mark(tmp_path, markers).persist()
    assert {path.name for path in tmp_path.rglob("*")} == {"a", "state.json", "a.record"}
    assert DiskFolder(tmp_path, "a").record == record
    assert mark(tmp_path, dict([*markers.items()][1:])).record == record  # a crash amid their deletion


def test_repeated_power_cuts_leave_the_old_record_or_the_new(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def crashes(before: bytes, content: bytes) -> Iterator[bytes]:
        """The file after each flush, and with garbage in all that the flush was to write."""
        path.write_bytes(before)
        flushed = [before]
        monkeypatch.setattr(os, "fdatasync", lambda _: flushed.append(path.read_bytes()))
        write_record(path, content)
        assert (read_record(path), path.read_bytes()) == (content, flushed[-1])
        for old, new in pairwise(flushed):
            yield bytes(a if a == b else 0 for a, b in zip(old, new, strict=True))
            yield new

    write_record(path := tmp_path / "record", b"first")
    for once in crashes(path.read_bytes(), b"second"):
        path.write_bytes(once)
        assert (survivor := read_record(path)) in (b"first", b"second")
        for twice in crashes(once, b"third"):
            path.write_bytes(twice)
            assert read_record(path) in (survivor, b"third")


@pytest.mark.parametrize("size_bytes", [1, BLOCK_BYTES - 10, BLOCK_BYTES - 9, 3 * BLOCK_BYTES])
def test_a_flipped_bit_does_not_revive_an_older_record(tmp_path: Path, size_bytes: int) -> None:
    write_record(path := tmp_path / "record", b"old")
    write_record(path, b"n" * size_bytes)
    good = path.read_bytes()
    for at in (9, len(good) // 2 + 9):
        path.write_bytes(good[:at] + b"o" + good[at + 1 :])
        assert read_record(path) == b"n" * size_bytes


def test_a_disk_with_a_destroyed_record_is_stopped_and_keeps_its_data(hosts: Pair) -> None:
    host = hosts[0]
    host.disks.attach(Attach("a", "base", VM))
    host.write("a", 2)
    host.disks.folder("a").record_path.write_bytes(b"junk")
    host.restart()
    found = host.listed()["a"]
    assert (found.volume, found.ended, found.served) == (VM, True, False)
    host.end("a")
    assert first_byte(host.blobs, VM) == 2


def test_a_withdrawn_disk_stays_and_one_that_was_handed_over_is_not_offered_again(hosts: Pair) -> None:
    h1, h2 = hosts
    h1.disks.attach(Attach("a", "base", VM))
    h1.disks.outgoing.send("a", h2.address)
    h1.disks.outgoing.keep("a", h2.address)
    h1.disks.outgoing.gone("a")
    h1.restart()
    with pytest.raises(Refused, match="given up"):
        h1.disks.outgoing.freeze("a")
    h1.disks.outgoing.send("a", h2.address)
    h1.disks.outgoing.freeze("a")
    with pytest.raises(Refused, match="whose state is handed-over"):
        h1.disks.outgoing.send("a", h2.address)


def test_nothing_remains_of_deleted_and_unknown_disks(hosts: Pair) -> None:
    disks = hosts[0].disks
    disks.attach(Attach("a", "base", VM))
    hosts[0].end("a")
    disks.label("a", Label(VM))
    disks.shut("b")
    with pytest.raises(UnknownObject):
        disks.attach(Attach("c", "no-such-image", VM))
    assert not [*disks.all(), *disks.root.iterdir()]


@pytest.mark.lab
@pytest.mark.parametrize("upgraded", [False, True])
def test_a_disk_stops_and_migrates_on_a_full_drive(small: HostOfDisks, hosts: Pair, upgraded: bool) -> None:
    root, other = small.disks.root, hosts[1]
    if upgraded:
        (root / "a.record").unlink()
        mark(root, LABEL)
        small.restart()
    disks = small.disks
    for step, state in (
        (lambda: disks.outgoing.keep("a", other.address), DiskState.WITHDRAWN),
        (lambda: disks.outgoing.send("a", other.address), DiskState.ACTIVE),
        (lambda: disks.outgoing.gone("a"), DiskState.HANDED_OVER),
        (lambda: disks.end("a", VM, "base"), DiskState.STOPPED_HANDED_OVER),
    ):
        fill(small.folder)
        step()
        disks.catch_up()
        assert (DiskFolder(root, "a").state, (root / "a.volume").exists()) == (state, upgraded)
    other.disks.incoming.take("a")
    assert other.has("a", 2, 0)


@pytest.mark.lab
def test_markers_are_converted_once_the_drive_is_writable(small: HostOfDisks) -> None:
    root = small.disks.root
    small.stop()
    (root / "a.record").unlink()
    mark(root, LABEL | {"a.ended": OWNER, "deleted.ended": ""})
    with read_only(root):
        small.start()
        small.disks.catch_up()
        assert small.listed()["a"].ended
    small.disks.catch_up()
    assert [path.name for path in root.glob("a.*")] == ["a.record"]
    small.disks.attach(Attach("b", "base", VM, again=True, former="a"))
    assert small.has("b", 2, 0)

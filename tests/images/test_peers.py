"""Hosts read an image from each other: how little the store sends, and what bad peers change."""

from __future__ import annotations

import os
import random
import socket
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from threading import Event

import msgspec
import pytest

from lucos.cluster.pki import create_authority, issue_certificate
from lucos.disks.mirrors import Mirror, MirrorSettings
from lucos.images.peers import PeerSettings
from lucos.images.peers.images import Held
from lucos.images.peers.messages import Ask, News, Read
from lucos.images.peers.peers import Uploads
from lucos.images.stores.chunk_server import Handler
from lucos.images.stores.wire import Answer, Certificates, Connection, Frame, Op
from support.images.peers import PATIENT, Site

CHUNKS, CHUNK_BYTES = 24, 16 * 1024
DATA = random.Random(1).randbytes(CHUNKS * CHUNK_BYTES - 1000)
QUIET = MirrorSettings(learn=False)
HASTY = PeerSettings(deadline_s=0.5, news_s=0.2)


@pytest.fixture
def site(tmp_path: Path) -> Iterator[Site]:
    made = Site(tmp_path, DATA, CHUNK_BYTES)
    yield made
    made.close()


def test_the_store_sends_each_chunk_about_once(site: Site) -> None:
    site.start(8)

    def boot(number: int) -> bool:
        order = list(range(CHUNKS))
        random.Random(number // 2).shuffle(order)  # some in the same order, some not
        return all(site.copies[number].read(chunk) == site.chunk(chunk) for chunk in order)

    with ThreadPoolExecutor(8) as threads:
        assert all(threads.map(boot, range(8)))
    assert CHUNKS <= site.store.reads.total() <= 1.5 * CHUNKS


def test_one_chunk_wanted_by_all_at_once_is_read_once(site: Site) -> None:
    site.start(12, settings=msgspec.structs.replace(PATIENT, uploads=1))
    for copy in site.copies:  # everybody knows of everybody
        copy.fetch(0)
    with ThreadPoolExecutor(12) as threads:
        assert set(threads.map(lambda copy: copy.read(5), site.copies)) == {site.chunk(5)}
    assert site.reads(5) == 1


def test_hosts_share_over_mutual_tls(site: Site, tmp_path: Path) -> None:
    create_authority(tmp_path / "pki")
    issue_certificate(tmp_path / "pki", "host", ["127.0.0.1"])
    files = (tmp_path / "pki" / name for name in ("ca.pem", "host.pem", "host.key"))
    site.start(3, certificates=Certificates(*files))
    assert all(copy.read(chunk) == site.chunk(chunk) for chunk in range(CHUNKS) for copy in site.copies)
    assert site.store.reads.total() == CHUNKS


def test_the_nearest_that_has_it_is_asked_first(site: Site) -> None:
    site.start(5)
    far, near, reader = site.copies[0], site.copies[3], site.copies[4]
    for copy in (far, near):
        copy.read(7)
    served = []
    for copy in (far, near):
        handler = copy.peers.handlers[Op.PEER_READ]
        copy.peers.handlers[Op.PEER_READ] = lambda connection, frame, copy=copy, handler=handler: (
            served.append(copy),
            handler(connection, frame),
        )
    assert reader.read(7) == site.chunk(7)
    assert served == [near]


def test_what_a_guest_has_changed_is_not_given_away(site: Site) -> None:
    site.start(2)
    first, second = site.copies
    first.read(3)
    os.pwrite(first.fd, b"changed", 3 * CHUNK_BYTES)
    assert second.read(3) == site.chunk(3)
    assert site.reads(3) == 2


def test_mirrors_share_what_their_guests_have_changed_since(site: Site, tmp_path: Path) -> None:
    site.start(3)
    mirrors = [
        Mirror.create(tmp_path / f"m{number}", site.blobs, site.snapshot, QUIET, peers=copy.peers)
        for number, copy in enumerate(site.copies)
    ]
    for chunk in range(CHUNKS):
        for number, mirror in enumerate(mirrors):
            offset = chunk * CHUNK_BYTES
            mirror.ready(offset, 100)
            assert os.pread(mirror.fd, 100, offset) == DATA[offset : offset + 100]
            mirror.write(offset, memoryview(b"changed by %d" % number))
    assert site.store.reads.total() == CHUNKS
    for mirror in mirrors:
        mirror.close()


def test_a_mirror_that_was_open_before_is_read_from(site: Site, tmp_path: Path) -> None:
    site.start(2)
    one, other = site.copies
    mirror = Mirror.create(tmp_path / "mirror", site.blobs, site.snapshot, QUIET, peers=one.peers)
    mirror.ready(0, len(DATA))
    mirror.close()
    mirror = Mirror.open(tmp_path / "mirror", site.blobs, QUIET, peers=one.peers)
    mirror._offering.join()
    assert all(other.read(chunk) == site.chunk(chunk) for chunk in range(CHUNKS))
    assert site.store.reads.total() == CHUNKS
    mirror.close()


def test_who_freezes_while_he_is_sent_a_chunk_holds_up_nobody(site: Site) -> None:
    site.start(2, settings=PeerSettings(uploads=1, deadline_s=1.0))
    one, other = site.copies
    one.read(0)
    (ref,) = site.snapshot.refs(0, 1)
    assert ref is not None
    ask = Read("frozen", site.snapshot.version.root, 0, ref.hash, CHUNK_BYTES, owner=False)
    with socket.create_connection(("127.0.0.1", site.ports["host0"])) as frozen:
        Connection(frozen, 5).send(Op.PEER_READ, payload=msgspec.msgpack.encode(ask))
        frozen.recv(1)
        with ThreadPoolExecutor(1) as threads:
            assert threads.submit(other.read, 0).result(600) == site.chunk(0)
            assert threads.submit(other.read, 1).result(600) == site.chunk(1)


def test_a_slow_store_is_not_held_against_the_owner(site: Site) -> None:
    site.start(3, settings=PeerSettings(deadline_s=0.4))
    for copy in site.copies:
        copy.read(0)
    site.store.late_s = 0.5
    with ThreadPoolExecutor(3) as threads:
        assert set(threads.map(lambda copy: copy.read(1), site.copies)) == {site.chunk(1)}
    assert not any(link.shunned_until_s for copy in site.copies for link in copy.peers._links.values())


def test_mirrors_of_one_host_share_too(site: Site, tmp_path: Path) -> None:
    site.start(1)
    (one,) = site.copies
    other = type(one)(tmp_path / "other", site.snapshot, one.peers)
    with ThreadPoolExecutor(2) as threads:
        assert set(threads.map(lambda copy: copy.read(2), (one, other))) == {site.chunk(2)}
    assert site.reads(2) == 1
    one.peers.leave(one)
    assert other.read(4) == site.chunk(4)
    os.close(other.fd)


def has_all(connection: Connection, frame: Frame) -> None:
    msgspec.msgpack.decode(connection.read(frame.payload_bytes), type=Ask)
    held = Held(CHUNKS)
    for chunk in range(CHUNKS):
        held.add(chunk)
    connection.send(Answer.OK, payload=msgspec.msgpack.encode(News(b"odd", held.stamp, held.news(0))))


def lies(connection: Connection, frame: Frame) -> None:
    connection.read(frame.payload_bytes)
    connection.send(Answer.OK, payload=bytes(CHUNK_BYTES))
    connection.receive()


def dies(connection: Connection, frame: Frame) -> None:
    connection.read(frame.payload_bytes)
    connection.sock.sendall(bytes(25) + b"\x40\x00" + bytes(1000))  # of 16 KiB
    raise ConnectionError


def says_nothing(connection: Connection, frame: Frame) -> None:
    connection.read(frame.payload_bytes)
    connection.receive()


def trickles(connection: Connection, frame: Frame) -> None:
    connection.read(frame.payload_bytes)
    connection.sock.sendall(bytes(25) + b"\x40\x00")
    while True:
        connection.sock.sendall(b"x")
        Event().wait(0.05)


def is_malformed(connection: Connection, frame: Frame) -> None:
    connection.read(frame.payload_bytes)
    connection.send(Answer.OK, payload=bytes(CHUNK_BYTES + 1))


@pytest.mark.parametrize("behaviour", [lies, dies, says_nothing, trickles, is_malformed])
def test_a_bad_peer_is_left_alone_and_the_read_succeeds(site: Site, behaviour: Handler) -> None:
    asked = []

    def read(connection: Connection, frame: Frame) -> None:
        asked.append(frame)
        behaviour(connection, frame)

    site.start(2, odd={"odd": {Op.PEER_NEWS: has_all, Op.PEER_READ: read}}, settings=HASTY)
    for copy in site.copies:
        for chunk in range(3):
            assert copy.read(chunk) == site.chunk(chunk)
    assert len(asked) == len(site.copies)  # once by each


def test_hosts_that_wait_for_a_chunk_are_sent_to_those_who_got_it() -> None:
    uploads = Uploads(1)
    assert uploads.begin(b"chunk", 1) == ""
    assert uploads.begin(b"chunk", 0.01) is None
    with ThreadPoolExecutor(7) as threads:
        waiting = [threads.submit(uploads.begin, b"chunk", 10) for _ in range(6)]
        while len(uploads._waiting) < 6:
            time.sleep(0.001)
        other = threads.submit(uploads.begin, b"other", 10)
        while len(uploads._waiting) < 7:
            time.sleep(0.001)
        uploads.end(b"chunk", "first")
        uploads.end(b"chunk", "second")
        uploads.end(b"chunk", "third")
        assert sorted(str(call.result()) for call in waiting) == ["", "", "first", "first", "first", "second"]
        assert other.result() == ""


def test_a_chunk_goes_to_one_host_at_a_time() -> None:
    uploads = Uploads(2)
    assert [uploads.begin(chunk, 0) for chunk in (b"a", b"a", b"b", b"c")] == ["", None, "", None]


def test_the_readers_of_a_busy_host_do_not_turn_to_the_store(site: Site, monkeypatch) -> None:
    site.start(2)
    holder, reader = site.copies
    holder.read(0)
    begin, refusals = holder.peers._uploads.begin, [None] * 3
    monkeypatch.setattr(
        holder.peers._uploads, "begin", lambda *ask: refusals.pop() if refusals else begin(*ask)
    )
    assert reader.read(0) == site.chunk(0)
    assert (site.reads(0), refusals) == (1, [])


def test_presence_travels_in_pages() -> None:
    mine, theirs = Held(10_000), Held(10_000)
    for chunk in (0, 9, 5000, 9999):
        mine.add(chunk)
    theirs.learn(mine.news(0))
    assert theirs.bits == mine.bits
    stamp = mine.stamp
    mine.discard(9)
    mine.add(9)
    mine.add(10)
    assert list(mine.news(stamp)) == [0]
    theirs.learn({**mine.news(stamp), 10**9: b"x", -1: b"x"})
    assert theirs.bits == mine.bits
    assert [chunk for chunk in range(10_000) if chunk in theirs] == [0, 9, 10, 5000, 9999]


def test_a_larger_disk_of_the_same_image_is_written_at_its_end(site: Site, tmp_path: Path) -> None:
    site.start(1)
    blobs, peers = site.blobs, site.copies[0].peers
    small = blobs.enlarge(site.snapshot.version, CHUNKS * CHUNK_BYTES)
    large = blobs.enlarge(blobs.branch(small), 2 * small.size_bytes)
    assert large.root == small.root
    with ExitStack() as stack:
        for name, version in (("small", small), ("large", large)):
            mirror = Mirror.create(tmp_path / name, blobs, blobs.snapshot(version), QUIET, peers=peers)
            stack.callback(mirror.close)
            mirror.ready(0, 10)
            peers.offer(mirror, blobs.snapshot(version), range(CHUNKS, version.chunks))
            mirror.write(version.size_bytes - 3, memoryview(b"end"))
            mirror.read_chunk(version.chunks - 1, last := memoryview(bytearray(CHUNK_BYTES)))
            assert last[-4:] == b"\0end"

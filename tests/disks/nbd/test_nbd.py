"""The NBD server against clients that break off, send nonsense, do not listen, or wait for a slow disk."""

from __future__ import annotations

import errno
import os
import random
import socket
import threading
from collections.abc import Iterator
from contextlib import closing, suppress
from pathlib import Path
from struct import pack

import pytest
from nbd_loops import MappedFile

from lucos.common.errors import AlreadyExists, InputError, OperationFailed, Refused, UnknownObject
from lucos.disks.nbd import protocol as wire
from lucos.disks.nbd.protocol import Option, Reply
from lucos.disks.nbd.server import Export, NbdServer
from lucos.disks.nbd.transmission import MAX_REQUEST_BYTES
from support.images.nbd_client import Answer, Client, text

SIZE_BYTES = 4 << 20


class SlowDisk(MappedFile):
    """Data from `far` on has to be fetched, which lasts until `arrived` is set; its medium may fail."""

    far = SIZE_BYTES
    failure = 0

    def __init__(self, path: Path) -> None:
        super().__init__(path)
        self.asked, self.arrived = threading.Semaphore(0), threading.Event()

    def has(self, offset: int, size_bytes: int) -> bool:
        return offset + size_bytes <= self.far

    def ready(self, offset: int, size_bytes: int) -> None:
        if not self.has(offset, size_bytes):
            self.asked.release()
            assert self.arrived.wait(600)
            self._fail()

    def overwritable(self, chunk: int, begin: int, end: int) -> bool:
        return not self.failure and chunk % 4 != 0

    def write(self, offset: int, data: memoryview) -> None:
        self._fail()
        super().write(offset, data)

    def splice(self, offset: int, size_bytes: int, pipe: int) -> bool:
        self._fail()
        return offset // 100_000 % 2 == 0 and super().splice(offset, size_bytes, pipe)

    def flush(self) -> None:
        self._fail()
        super().flush()

    def _fail(self) -> None:
        if self.failure:
            raise OSError(self.failure, os.strerror(self.failure))


@pytest.fixture
def disk(tmp_path: Path, loop: str) -> Iterator[SlowDisk]:
    path = tmp_path / "disk"
    path.write_bytes(random.Random(1).randbytes(SIZE_BYTES))
    with closing(SlowDisk(path)) as disk:
        yield disk


@pytest.fixture
def path(tmp_path: Path) -> str:
    return str(tmp_path / "s")


@pytest.fixture
def server(disk: SlowDisk, path: str) -> Iterator[NbdServer]:
    before = set(threading.enumerate())
    server = NbdServer([Export("", disk), Export("fixed", disk, read_only=True)], f"unix:{path}")
    yield server
    disk.arrived.set()
    server.close()
    assert not os.path.exists(path)
    assert set(threading.enumerate()) <= before


def request(command: int, offset: int = 0, length: int = 0) -> bytes:
    return wire.REQUEST.pack(wire.REQUEST_MAGIC, command, 7, offset, length)


@pytest.mark.parametrize("structured", [False, True])
def test_requests_cut_anywhere_and_sent_at_once(server: NbdServer, path: str, structured: bool) -> None:
    """Thousands of reads and writes of all lengths, whose bytes come in pieces that end anywhere.

    None touches what another in flight does: which of them comes first is open.
    """
    chance = random.Random(structured)
    with Client(path) as client:
        size_bytes = client.choose(structured=structured)
        model = bytearray(client.ask(wire.READ, 0, size_bytes).data)
        for _ in range(20):
            stream, expected, used = b"", [], []
            for cookie in range(100):
                length = chance.choice((1, 512, 4096, 5000, 70_000, 600_000 if cookie % 50 == 49 else 4096))
                offset = chance.randrange(size_bytes - length)
                if any(offset < end and begin < offset + length for begin, end in used):
                    continue
                used.append((offset, offset + length))
                if chance.random() < 0.5:
                    data = chance.randbytes(length)
                    model[offset : offset + length] = data
                    stream += client.request(wire.WRITE, offset, length, data, cookie)
                    expected.append(Answer(cookie, 0, b""))
                else:
                    stream += client.request(wire.READ, offset, length, b"", cookie)
                    expected.append(Answer(cookie, 0, bytes(model[offset : offset + length])))
            sender = threading.Thread(target=send_in_pieces, args=(client.sock, stream, chance.random()))
            sender.start()
            assert sorted(client.answer() for _ in expected) == expected
            sender.join()


def send_in_pieces(sock: socket.socket, stream: bytes, seed: float) -> None:
    chance = random.Random(seed)
    while stream:
        cut = chance.choice((1, 27, 28, 29, 5000, 300_000))
        sock.sendall(stream[:cut])
        stream = stream[cut:]


@pytest.mark.parametrize(
    ("export", "command", "offset", "length", "error"),
    [
        ("", wire.READ, SIZE_BYTES - 1, 2, errno.EINVAL),
        ("", wire.READ, 2**64 - 1, 2, errno.EINVAL),
        ("", wire.READ, 0, 0, errno.EINVAL),
        ("", wire.READ | wire.NO_HOLE, 0, 1, errno.EINVAL),
        ("", wire.TRIM, SIZE_BYTES, 1, errno.ENOSPC),
        ("", wire.WRITE_ZEROES | wire.FAST_ZERO | wire.NO_HOLE, 0, 1, errno.ENOTSUP),
        ("", wire.BLOCK_STATUS, 0, 1, errno.EINVAL),
        ("", 99, 0, 1, errno.EINVAL),
        ("fixed", wire.TRIM, 0, 1, errno.EPERM),
        ("fixed", wire.WRITE_ZEROES, 0, 1, errno.EPERM),
    ],
)
@pytest.mark.parametrize("structured", [False, True])
def test_what_cannot_be_done_is_refused_and_the_client_stays(
    server: NbdServer,
    path: str,
    export: str,
    command: int,
    offset: int,
    length: int,
    error: int,
    structured: bool,
) -> None:
    with Client(path) as client:
        client.choose(export, structured=structured)
        assert client.ask(command, offset, length) == (7, error, b"")
        assert client.ask(wire.READ, 5, 3).error == 0


def test_refused_writes_change_nothing_and_their_data_is_no_request(
    server: NbdServer, path: str, disk: SlowDisk
) -> None:
    data = request(wire.TRIM, 0, SIZE_BYTES) * 20_000
    before = os.pread(disk.fd, SIZE_BYTES, 0)
    with Client(path) as client:
        client.choose("fixed")
        assert client.ask(wire.WRITE, 0, 28, data[:28]).error == errno.EPERM
        assert client.ask(wire.WRITE, 0, len(data), data).error == errno.EPERM
    with Client(path) as client:
        client.choose()
        assert client.ask(wire.WRITE, SIZE_BYTES - 1, len(data), data).error == errno.ENOSPC
        disk.failure = errno.EDQUOT
        assert client.ask(wire.WRITE, 0, 28, data[:28]).error == errno.ENOSPC
        assert client.ask(wire.WRITE, 0, len(data), data).error == errno.ENOSPC
        disk.failure = errno.ESHUTDOWN
        assert client.ask(wire.FLUSH).error == errno.ESHUTDOWN
        disk.failure = errno.ENODEV
        assert client.ask(wire.WRITE, 0, 28, data[:28]).error == errno.EIO
    assert os.pread(disk.fd, SIZE_BYTES, 0) == before


@pytest.mark.parametrize(
    "nonsense",
    [
        b"GET / HTTP/1.1\r\nHost: localhost\r\n\r\n",
        request(wire.WRITE, 0, MAX_REQUEST_BYTES + 1),
        request(wire.WRITE, 0, 1000) + b"half",
        request(wire.READ)[:20],
    ],
)
def test_a_malformed_client_is_dropped_alone(server: NbdServer, path: str, nonsense: bytes) -> None:
    with Client(path) as good, Client(path) as bad:
        good.choose()
        bad.choose()
        bad.sock.sendall(nonsense)
        bad.sock.shutdown(socket.SHUT_WR)
        with pytest.raises(EOFError):
            bad.receive(1)
        assert good.ask(wire.READ, 0, 10).error == 0


@pytest.mark.parametrize(
    ("flags", "greeting"),
    [
        (8, b""),
        (1, b"IHAVENOT" + bytes(8)),
        (1, wire.OPTION.pack(wire.OPTION_MAGIC, Option.LIST, 1 << 30)),
        (1, wire.OPTION.pack(wire.OPTION_MAGIC, Option.EXPORT_NAME, 3) + b"wha"),
    ],
)
def test_a_malformed_handshake_is_dropped(server: NbdServer, path: str, flags: int, greeting: bytes) -> None:
    with Client(path, flags) as client:
        with suppress(ConnectionError):
            client.sock.sendall(greeting)
        with pytest.raises((EOFError, ConnectionError)):
            client.receive(1)


def test_odd_options_are_answered(server: NbdServer, path: str) -> None:
    with Client(path) as client:
        asked = text("") + pack(">I", 0)
        assert client.option(Option.LIST_META_CONTEXT, asked)[0][0] == Reply.ERR_INVALID, "not structured yet"
        assert client.option(Option.STARTTLS)[0][0] == Reply.ERR_UNSUP
        assert client.option(77)[0][0] == Reply.ERR_UNSUP
        assert client.option(Option.LIST, b"?")[0][0] == Reply.ERR_INVALID
        assert client.option(Option.GO, b"\0\0\0\xffa")[0][0] == Reply.ERR_INVALID
        assert client.option(Option.GO, text("none") + pack(">H", 0))[0][0] == Reply.ERR_UNKNOWN
        client.option(Option.STRUCTURED_REPLY)
        context = (Reply.META_CONTEXT, pack(">I", wire.ALLOCATION_ID) + wire.ALLOCATION.encode())
        assert client.option(Option.LIST_META_CONTEXT, asked) == [context, (Reply.ACK, b"")]
        assert client.option(Option.ABORT) == [(Reply.ACK, b"")]
        with pytest.raises(EOFError):
            client.receive(1)


def test_clients_of_old_choose_by_name_alone(server: NbdServer, path: str) -> None:
    with Client(path, flags=wire.FIXED_NEWSTYLE) as client:
        client.sock.sendall(wire.OPTION.pack(wire.OPTION_MAGIC, Option.EXPORT_NAME, 0))
        assert client.receive(8 + 2 + 124)[:8] == pack(">Q", SIZE_BYTES)
        assert client.ask(wire.READ, 0, 10).error == 0


def test_a_read_that_waits_for_data_holds_up_nothing(server: NbdServer, path: str, disk: SlowDisk) -> None:
    disk.far = SIZE_BYTES // 2
    with Client(path) as client:
        client.choose(structured=True)
        client.send(wire.READ, disk.far, 4096, cookie=1)
        client.send(wire.READ, disk.far + 4096, 100_000, cookie=2)
        client.send(wire.READ, 0, 4096, cookie=3)
        assert client.answer().cookie == 3
        assert disk.asked.acquire(timeout=600)
        assert disk.asked.acquire(timeout=600), "both are fetched at the same time"
        disk.arrived.set()
        answers = {answer.cookie: answer for answer in (client.answer(), client.answer())}
        assert answers[1].data == os.pread(disk.fd, 4096, disk.far)
        assert answers[2].data == os.pread(disk.fd, 100_000, disk.far + 4096)


@pytest.mark.parametrize("structured", [False, True])
def test_data_that_cannot_be_had_is_an_error(
    server: NbdServer, path: str, disk: SlowDisk, structured: bool
) -> None:
    disk.far, disk.failure = 0, errno.EIO
    disk.arrived.set()
    with Client(path) as client:
        client.choose(structured=structured)
        assert client.ask(wire.READ, 0, 4096).error == errno.EIO
        assert client.ask(wire.CACHE, 0, 4096).error == errno.EIO
        disk.failure = 0
        assert client.ask(wire.READ, 0, 4096).error == 0


def test_the_client_goes_on_after_a_long_write_that_failed(
    server: NbdServer, path: str, disk: SlowDisk
) -> None:
    with Client(path) as client:
        client.choose()
        for failure in (errno.ENOSPC, 0, errno.EIO, 0):
            disk.failure = failure
            data = os.urandom(900_000)
            assert client.ask(wire.WRITE, 1000, len(data), data).error == failure
        assert client.ask(wire.READ, 1000, len(data)).data == data


def test_a_client_that_does_not_listen_blocks_nobody(disk: SlowDisk, path: str) -> None:
    with closing(NbdServer([Export("", disk)], f"unix:{path}")) as server, Client(path) as deaf:
        deaf.choose()
        for _ in range(10):
            deaf.send(wire.READ, 0, SIZE_BYTES)
        deaf.receive(1)
        with Client(path) as other:
            other.choose()
            assert other.ask(wire.READ, 0, SIZE_BYTES).error == 0
        server.remove("", timeout_s=0.01)


def test_exports_come_and_go_while_others_are_used(server: NbdServer, path: str, disk: SlowDisk) -> None:
    server.add(Export("new", disk))
    with pytest.raises(AlreadyExists):
        server.add(Export("new", disk))
    used = threading.Event()

    def read_on(client: Client) -> None:
        with suppress(EOFError, ConnectionError):
            while client.ask(wire.READ, 0, 4096).error == 0:
                used.set()

    with Client(path) as going, Client(path) as staying:
        going.choose("new")
        staying.choose()
        reader = threading.Thread(target=read_on, args=(going,))
        reader.start()
        assert used.wait(600)
        server.remove("new")
        reader.join(10)
        assert not reader.is_alive()
        assert staying.ask(wire.READ, 0, 4096).error == 0
    with pytest.raises(UnknownObject):
        server.remove("new")


def test_a_disk_that_never_answers_is_said_to_be_busy(
    server: NbdServer, path: str, disk: SlowDisk, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("lucos.disks.nbd.server.CUT_S", 0.01)
    disk.far = 0
    with Client(path) as client:
        client.choose()
        client.send(wire.READ, 0, 10)
        assert disk.asked.acquire(timeout=600)
        with pytest.raises(OperationFailed, match="busy"):
            server.remove("", timeout_s=0.01)


def test_addresses(server: NbdServer, path: str, disk: SlowDisk, tmp_path: Path) -> None:
    with pytest.raises(Refused, match="in use"):
        NbdServer([], f"unix:{path}")
    for address in ("unix:", "tcp:10809", "tcp:localhost:nbd", "/run/nbd"):
        with pytest.raises(InputError, match="cannot serve at"):
            NbdServer([], address)
    with pytest.raises(Refused):
        NbdServer([], f"unix:{tmp_path}/{'long' * 30}")
    left = tmp_path / "left"
    with socket.socket(socket.AF_UNIX) as dead:
        dead.bind(str(left))
    with closing(NbdServer([Export("", disk)], f"unix:{left}")), Client(str(left)) as client:
        assert client.choose() == SIZE_BYTES

"""Downloads from a real loopback server that drops connections, changes files and sends wrong answers."""

from __future__ import annotations

import hashlib
import resource
import ssl
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from random import Random
from threading import Thread

import pytest

from lucos.cluster.pki import create_authority, issue_certificate
from lucos.common.errors import InputError, LucError, OperationFailed, Unreachable
from lucos.common.retries import Attempts
from lucos.images.formats import download
from lucos.images.formats.checksums import find_checksum
from lucos.images.formats.download import name_in, opened
from support.ports import free_port

MIB = 1024 * 1024
DATA = Random(1).randbytes(3 * MIB + 17)


class Web:
    """Files to serve, and what goes wrong: each answer ends after `breaks` bytes, as long as there is one."""

    def __init__(self, context: ssl.SSLContext | None = None) -> None:
        self.files = {"/disk.img": DATA}
        self.release = "Thu, 01 Jan 2026 00:00:00 GMT"
        self.breaks: list[int] = []
        self.resumes, self.silences = True, 0
        self.asked: list[str] = []
        """The ranges."""
        self.moved = "/disk.img"
        web = self

        class Handler(BaseHTTPRequestHandler):
            def do_GET(self) -> None:
                web.answer(self)

            def log_message(self, *_: object) -> None: ...

        self.server = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
        if context:
            self.server.socket = context.wrap_socket(self.server.socket, server_side=True)
        self.url = f"http{'s' if context else ''}://127.0.0.1:{self.server.server_port}"

    def answer(self, request: BaseHTTPRequestHandler) -> None:
        wanted = request.headers.get("Range", "")
        self.asked.append(wanted)
        if len(self.asked) <= self.silences:
            request.rfile.read()  # until the client gives up
            return
        if request.path == "/moved/disk.img":
            request.send_response(302)
            request.send_header("Location", self.moved)
            request.end_headers()
            return
        data = self.files.get(request.path)
        if data is None:
            request.send_error(404)
            return
        begin = int(wanted.removeprefix("bytes=").rstrip("-")) if wanted and self.resumes else 0
        request.send_response(206 if wanted and self.resumes else 200)
        if wanted and self.resumes:
            request.send_header("Content-Range", f"bytes {begin}-{len(data) - 1}/{len(data)}")
        request.send_header("Content-Length", str(len(data) - begin))
        request.send_header("Last-Modified", self.release)
        request.end_headers()
        end = begin + self.breaks.pop(0) if self.breaks else len(data)
        request.wfile.write(data[begin:end])


@contextmanager
def serving(context: ssl.SSLContext | None = None) -> Iterator[Web]:
    made = Web(context)
    thread = Thread(target=made.server.serve_forever, args=(0.01,))
    thread.start()
    try:
        yield made
    finally:
        made.server.shutdown()
        made.server.server_close()
        thread.join()


@pytest.fixture
def web(monkeypatch: pytest.MonkeyPatch) -> Iterator[Web]:
    monkeypatch.setenv("no_proxy", "127.0.0.1")
    monkeypatch.setattr(download, "outage_attempts", lambda: Attempts(0.0, tries=5))
    with serving() as made:
        yield made


@pytest.fixture
def fetch(web: Web, tmp_path: Path) -> Callable[..., bytes]:
    def fetch(path: str = "/disk.img", checksums: str = "") -> bytes:
        with opened(web.url + path, tmp_path / "downloads", lambda *_: None, checksums) as file:
            assert file.name == path.rpartition("/")[2]
            return file.read_bytes()

    return fetch


def left(folder: Path) -> int:
    """How much of downloads is kept."""
    return sum(path.stat().st_size for path in folder.glob("downloads/*/*"))


def test_a_download_goes_on_where_it_broke_off(web: Web, fetch: Callable[..., bytes], tmp_path: Path) -> None:
    web.breaks = [MIB, 0, 0, MIB]
    assert fetch("/moved/disk.img") == DATA
    assert [wanted for wanted in web.asked if wanted] == [f"bytes={MIB - 1}-"] * 6 + [
        f"bytes={2 * MIB - 2}-"
    ] * 2
    assert left(tmp_path) == 0


def test_the_next_try_goes_on_too_unless_there_is_a_new_release(
    web: Web, fetch: Callable[..., bytes], tmp_path: Path
) -> None:
    def fail() -> None:
        web.breaks = [MIB] + [0] * 20
        with pytest.raises(Unreachable, match="the connection broke") as caught:
            fetch()
        assert caught.value.hint == "1 MiB are kept; the same command goes on from there"
        assert left(tmp_path) == MIB
        web.breaks, web.asked = [], []

    fail()
    assert fetch() == DATA
    assert web.asked == ["", f"bytes={MIB - 1}-"]
    fail()
    web.release, web.files = "Fri, 02 Jan 2026 00:00:00 GMT", {"/disk.img": DATA[::-1]}
    assert fetch() == DATA[::-1]
    assert left(tmp_path) == MIB
    download.forget_fetched(tmp_path / "downloads")
    assert left(tmp_path) == 0


def test_a_download_that_starts_during_an_outage_waits(web, fetch, monkeypatch) -> None:
    monkeypatch.setattr(download, "STALLED_S", 0.5)
    web.silences = 2
    assert fetch() == DATA


def test_servers_that_send_no_parts_begin_again(web: Web, fetch: Callable[..., bytes]) -> None:
    web.resumes, web.breaks = False, [MIB, 2 * MIB]
    assert fetch() == DATA


def test_a_file_that_is_no_good_is_not_kept(web: Web, tmp_path: Path) -> None:
    def judge() -> None:
        with opened(f"{web.url}/disk.img", tmp_path, lambda *_: None):
            raise InputError("no disk")

    with pytest.raises(InputError, match="no disk"):
        judge()
    assert not [*tmp_path.iterdir()]


def test_a_list_of_checksums_lies_beside_the_file(
    web: Web, fetch: Callable[..., bytes], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    lines = f"{'0' * 64}  other.img\n{hashlib.sha256(DATA).hexdigest()} *disk.img\n"
    web.files["/SHA256SUMS"] = lines.replace("\n", "\r\n").encode("utf-16")  # as PowerShell writes it
    assert fetch(checksums="SHA256SUMS") == DATA
    assert fetch(checksums=f"{web.url}/SHA256SUMS") == DATA
    (tmp_path / "SHA256SUMS").write_text(f"{'1' * 64}  disk.img\n")  # one that is here counts more
    with pytest.raises(InputError, match=r"disk\.img: damaged or another release: its SHA256 is"):
        fetch(checksums="SHA256SUMS")
    assert left(tmp_path) == 0
    with pytest.raises(InputError, match=r"SHA256SUMS: it has no checksum of new\.img, only of disk\.img"):
        fetch("/new.img", "SHA256SUMS")


def test_lists_of_checksums_are_read_as_they_are_published() -> None:
    weak, strong = "a" * 64, "B" * 128
    lists = {
        f"{weak}  disk.img": weak,
        f"{weak}  ./12/disk.img\r\n{weak[1:]}0  13/disk.img\r\n": weak,
        f"# disk.img: 1 bytes\nSHA256 (disk.img) = {weak}\nSHA512 (disk.img) = {strong}": strong.lower(),
        f"{weak}\n": weak,
        f"{weak}  no-disk.img\n{'c' * 32}  disk.img\n": "c" * 32,
        f"{weak}  12/disk.img\n{strong}  ./disk.img\n": weak,
        f"SHA2-256(disk.img)= {weak}\nSHA3-512(disk.img)= {strong}\nMD5(disk.img)= {'c' * 32}": weak,
        f"MD5= {'c' * 32}\nSHA2-256= {weak}": weak,
        f"# BLAKE2B HASH\n{strong}  disk.img\n# SHA256 HASH\n{weak}  disk.img": weak,
        f"Algorithm  Hash  Path\nSHA256  {weak.upper()}  C:\\build\\disk.img": weak,
        f"SHA256 hash of disk.img:\n{weak}\nCertUtil: -hashfile command completed successfully.": weak,
        f"other.img: {strong}\ndisk.img: {weak}": weak,
        f"{weak}  -": weak,
    }
    for text, checksum in lists.items():
        assert find_checksum(text, "/images/12/disk.img", "/lists/SUMS") == checksum
    assert find_checksum(f"{weak}  a.img\n{strong}  x/a.img", "/x/a.img", "/x/SUMS") == weak
    assert find_checksum(f"{weak}  os-build4.img", "/os-latest.img", "/os-latest.img.sha256") == weak
    with pytest.raises(InputError, match="2 checksums that may be"):
        find_checksum(f"{weak}  x/a.img\n{'0' * 64}  y/a.img", "/a.img", "/SUMS")


@pytest.mark.parametrize(("prefix", "algorithm"), [("", "md5"), ("", "sha1"), ("SHA256: ", "sha256")])
def test_a_pasted_checksum_verifies_the_image(fetch, prefix, algorithm):
    typed = prefix + hashlib.new(algorithm, DATA).hexdigest()
    assert fetch(checksums=typed) == DATA
    with pytest.raises(InputError, match="damaged or another release"):
        fetch(checksums=prefix + hashlib.new(algorithm).hexdigest())
    with pytest.raises(InputError, match="is no known checksum"):
        fetch(checksums=typed[:-1])


def test_what_is_wrong_with_an_address_is_said(web: Web, fetch: Callable[..., bytes], tmp_path: Path) -> None:
    def refused(url: str) -> LucError:
        with pytest.raises(LucError) as caught, opened(url, tmp_path, lambda *_: None):
            pass
        return caught.value

    assert "its server says 404 Not Found" in refused(f"{web.url}/none.img").message
    assert "no address of a file" in refused(f"{web.url}/").message
    assert "no address" in refused("http://[::1/disk.img").message
    with pytest.raises(InputError, match="begins with https: or http:"):
        name_in("ftp://127.0.0.1/disk.img")
    assert "with a password" in refused("http://me:secret@127.0.0.1/disk.img").message
    port = free_port()
    assert "Connection refused" in refused(f"http://127.0.0.1:{port}/disk.img").message
    web.files["/disk.img"] = b""
    web.release = ""
    assert fetch() == b""


def test_what_came_encrypted_is_from_whom_it_should_be(
    web: Web, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    create_authority(tmp_path)
    issue_certificate(tmp_path, "host", ["127.0.0.1"])
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(tmp_path / "host.pem", tmp_path / "host.key")

    def fetch(url: str) -> bytes:
        with opened(url, tmp_path / "downloads", lambda *_: None) as file:
            return file.read_bytes()

    with serving(context) as secure:
        with pytest.raises(InputError, match="certificate is not valid"):
            fetch(f"{secure.url}/disk.img")
        monkeypatch.setenv("SSL_CERT_FILE", str(tmp_path / "ca.pem"))
        assert fetch(f"{secure.url}/disk.img") == DATA
        secure.moved = f"{web.url}/disk.img"
        with pytest.raises(InputError, match="which is not encrypted"):
            fetch(f"{secure.url}/moved/disk.img")


def test_a_full_disk_gets_its_room_back(web: Web, fetch: Callable[..., bytes], tmp_path: Path) -> None:
    soft, hard = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (2 * MIB + 5, hard))  # a write is cut short, the next one fails
    try:
        with pytest.raises(OperationFailed, match=r"cannot write .*disk\.img"):
            fetch()
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, (soft, hard))
    assert left(tmp_path) == 0
    assert fetch() == DATA


def test_no_download_begins_without_room(
    web: Web, fetch: Callable[..., bytes], monkeypatch: pytest.MonkeyPatch
) -> None:
    usage = download.shutil.disk_usage("/")
    monkeypatch.setattr(download.shutil, "disk_usage", lambda _: usage._replace(free=MIB))
    with pytest.raises(OperationFailed, match="not enough space"):
        fetch()

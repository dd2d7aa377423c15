"""The disk service of a host that other hosts reach at several addresses."""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from threading import Event, Thread

import pytest

from lucos.cluster.pki import CLOCK_SKEW, create_authority, create_key, sign_request
from lucos.disks.nbd.core.library import Unavailable
from lucos.disks.service import control
from lucos.images.stores import StoreAway
from lucos.images.stores.addresses import open_store
from lucos.images.stores.remote import RemoteStore
from lucos.images.stores.wire import Certificates
from lucos.lab.processes import wait_until
from lucos.storage import protocol
from lucos.storage.daemon import ServiceSettings, serve
from support.ports import free_port


@contextmanager
def serving(settings: ServiceSettings) -> Iterator[None]:
    ended = Event()
    service = Thread(target=serve, args=(settings, ended))
    service.start()
    try:
        wait_until(lambda: control.answers(settings.folder), 30.0, "the service answering")
        yield
    finally:
        ended.set()
        service.join(10)


def test_images_and_migrations_have_addresses_of_their_own(tmp_path: Path) -> None:
    addresses = "127.0.0.2", "127.0.0.3", "::1"
    port = free_port()
    (tmp_path / "store").mkdir()
    settings = ServiceSettings(
        "h1", tmp_path / "guests", tmp_path / "disks.sock", addresses[0], port, (str(tmp_path / "store"),),
        offered=tmp_path / "store", migration=addresses[1], storage=addresses[2],
    )  # fmt: skip
    with serving(settings):
        for host in ("127.0.0.2", "127.0.0.3", "[::1]"):
            with closing(open_store(f"luc://{host}:{port}")) as store:
                assert store.free_bytes()


LOCALHOST = "127.0.0.1"


def pair_of(folder: Path, node: str, after_s: float = 0.0) -> Certificates:
    """The certificate of a host that joined after that time."""
    key, pem = create_key()
    certificate = sign_request(folder, key.public_key(), node, [LOCALHOST], after_s)
    files = Certificates(folder / "ca.pem", folder / f"{node}{after_s}.pem", folder / f"{node}{after_s}.key")
    files.certificate.write_bytes(certificate)
    files.key.write_bytes(pem)
    return files


def test_a_removed_host_is_shut_out_until_it_joins_again(tmp_path: Path) -> None:
    create_authority(tmp_path / "pki")
    port = free_port()
    settings = ServiceSettings(
        "h1", tmp_path / "guests", tmp_path / "disks.sock", LOCALHOST, port, (str(tmp_path / "store"),),
        offered=tmp_path / "store", certificates=pair_of(tmp_path / "pki", "h1"),
    )  # fmt: skip

    pairs = {node: pair_of(tmp_path / "pki", node) for node in ("h2", "h3")}
    removed_s = time.time()
    pairs["again"] = pair_of(tmp_path / "pki", "h2", removed_s)

    def store(who: str) -> closing[RemoteStore]:
        return closing(RemoteStore(LOCALHOST, port, pairs[who]))

    void = {"h2": removed_s - CLOCK_SKEW.total_seconds()}
    with serving(settings), store("h2") as h2, store("h3") as h3:
        assert h2.create("before", b"data")
        control.ask(settings.folder, protocol.Void(void))
        with pytest.raises(StoreAway):
            h2.get("before")
        assert h3.get("before") == b"data"
    # It starts again where no agent runs that could tell it.
    with serving(settings), store("h2") as h2, store("again") as again:
        with pytest.raises(StoreAway):
            h2.get("before")
        assert again.get("before") == b"data"


def test_an_address_for_everything_covers_the_others() -> None:
    def listens(*addresses: str) -> tuple[str, ...]:
        listen, migration, storage = addresses
        folder = Path("folder")
        return ServiceSettings(
            "h1", folder, folder, listen, 7412, (), migration=migration, storage=storage
        ).addresses

    assert listens("10.0.0.1", "", "10.0.0.1") == ("10.0.0.1",)
    assert listens("10.0.0.1", "10.1.0.1", "") == ("10.0.0.1", "10.1.0.1")
    assert listens("0.0.0.0", "10.1.0.1", "10.2.0.1") == ("0.0.0.0",)


@pytest.mark.parametrize("missing", [None, Unavailable("why", "what to do")])
def test_the_service_says_whether_it_has_the_core(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, missing: Unavailable | None
) -> None:
    monkeypatch.setattr("lucos.disks.nbd.server.unavailable", lambda: missing)
    settings = ServiceSettings(
        "h1", tmp_path / "guests", tmp_path / "s", LOCALHOST, 0, (str(tmp_path / "store"),)
    )
    with serving(settings):
        assert control.ask(settings.folder, protocol.Core()) == missing

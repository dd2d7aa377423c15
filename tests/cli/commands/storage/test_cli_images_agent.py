"""`luc image` and another client ask an agent, whose workers have a real store in a folder."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import msgspec
import pytest

from lucos.actors.process import login_name
from lucos.api import Client, requests
from lucos.api.diskstream import export_image, import_image
from lucos.cli import image_client
from lucos.common.errors import InputError, LucError, OperationFailed, Refused, UnknownObject
from lucos.control.config import Images, dump_config
from lucos.disks.guest.generations import Generations
from lucos.images.formats import export_disk
from lucos.images.stores import FileStore
from lucos.images.stores.chunk_server import ChunkServer, store_handlers
from lucos.images.stores.outages import paced
from lucos.resources.schedulers.strategies import SchedulerSettings
from lucos.storage import image_operations as operations
from lucos.storage.library import Library
from support.simulated_agent import SimulatedAgent

Luc = Callable[..., Any]
MIB = 2**20


@contextmanager
def agent_of(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, *stores: str) -> Iterator[Client]:
    socket = tmp_path / "agent.sock"
    with closing(SimulatedAgent(socket, SchedulerSettings(), nodes=1)) as agent:
        me = msgspec.structs.replace(
            agent.config.agent, state_dir=str(tmp_path / "state"), socket=str(socket)
        )
        agent.config = msgspec.structs.replace(agent.config, agent=me, images=Images(stores))
        (tmp_path / "h1.toml").write_text(dump_config(agent.config))
        monkeypatch.delenv("LUC_STATE")
        monkeypatch.setattr(image_client, "CONFIG", tmp_path / "h1.toml")
        yield Client(str(socket))


@pytest.fixture
def client(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Client]:
    monkeypatch.setattr("lucos.agent.admin.open_images", lambda *_: pytest.fail("luc opened the store"))
    with agent_of(tmp_path, monkeypatch) as client:
        yield client


def test_a_disk_goes_through_the_agent_with_its_holes(client: Client, luc: Luc, tmp_path: Path) -> None:
    disk, copy, data = tmp_path / "disk.img", tmp_path / "copy.img", os.urandom(MIB)
    with disk.open("wb") as file:
        file.truncate(2**40)
        os.pwrite(file.fileno(), data, 2**39)
    assert (
        luc("image", "import", disk, "--name", "shop.db").out == "imported shop.db: 1 TiB, of it 1 MiB data\n"
    )
    with closing(Library(tmp_path / "state")) as images:
        assert images.catalogue.get("shop.db").owner == login_name(os.getpid(), os.geteuid())
        Generations(images.blobs).begin("shop.db", "disk")
    ran = luc("image", "export", "shop.db", copy)
    assert (ran.code, "as it was last stored" in ran.err) == (0, True)
    with copy.open("rb") as file:
        assert os.pread(file.fileno(), MIB, 2**39) == data
    assert (copy.stat().st_size, copy.stat().st_blocks * 512 < 2 * MIB) == (2**40, True)
    ids = {row.op: row.id for row in client.call(requests.Operations())}
    for op in ("importimage", "exportimage"):
        assert client.call(requests.WaitOperation(ids[op])).state == "done"
    ran = luc("image", "rm", "shop.db", "--yes")
    assert (ran.code, "is the disk of a VM that runs" in ran.err) == (5, True)
    record = client.call(requests.Operations())[-1]
    assert (record.op, record.subject) == ("deleteimage", "shop.db")


def test_a_program_sends_pieces_and_only_whole_disks_are_kept(client: Client, tmp_path: Path) -> None:
    def broken_off() -> Iterator[tuple[int, bytes]]:
        yield 0, b"half"
        raise KeyboardInterrupt

    request = requests.ImportImage("web", (MIB,))
    with pytest.raises(KeyboardInterrupt):
        import_image(client, request, [broken_off()])
    with pytest.raises(InputError, match="at 5 is not within bytes 11 to"):
        import_image(client, request, [[(7, b"boot"), (5, bytes(64 * MIB))]])
    (made,) = import_image(client, request, [[(7, b"boot"), (MIB // 4 - 2, b"over two chunks")]])
    with closing(Library(tmp_path / "state")) as images:
        assert images.open("web").read(0, 12) == bytes(7) + b"boot\0"
        assert images.open("web").read(MIB // 4 - 2, 15) == b"over two chunks"
        store = images.blobs.providers.all[0].store
        store.delete([entry.key for entry in store.list("chunks/")])
    with export_image(client, requests.ExportImage("web")) as (version, disk):
        assert version.size_bytes == made.size_bytes == MIB
        with pytest.raises(OperationFailed):
            next(disk.extents())
    with export_image(client, requests.ExportImage("web", salvage=True)) as (_, disk):
        export_disk(disk, tmp_path / "web.raw", progress=lambda *_: None)
        assert disk.unreadable == [(0, MIB // 2)]
    with (
        pytest.raises(UnknownObject, match="no image wbe"),
        export_image(client, requests.ExportImage("wbe")),
    ):
        pass


def test_an_export_resumes_unless_its_version_is_another_by_then(client: Client, tmp_path: Path) -> None:
    def store(data: bytes) -> None:
        import_image(Client(client.path), requests.ImportImage("web", (len(data),)), [[(0, data)]])

    def export(while_cut: Callable[[], object]) -> list[str]:
        def progress(_step: str, done_bytes: int, _total_bytes: int) -> None:
            if done_bytes == MIB:
                client.hang_up()
                while_cut()

        events = []
        with export_image(client, requests.ExportImage("web"), events.append) as (_, disk):
            export_disk(disk, tmp_path / "web.raw", force=True, progress=progress)
        return [event.text for event in events]

    def replace() -> None:
        Client(client.path).call(requests.DeleteImage("web"))
        store(data[::-1])

    store(data := os.urandom(32 * MIB))
    assert export(lambda: None) == ["waiting to resume: the connection ended before the disk was through"]
    with pytest.raises(OperationFailed, match="web@1 was replaced during its export"):
        export(replace)
    assert (tmp_path / "web.raw").read_bytes() == data


def test_an_export_that_ends_inside_a_piece_delivers_only_disk_data(client: Client) -> None:
    def cancel() -> None:
        Client(client.path).call(requests.CancelOperation(client.operation_id))

    data = os.urandom(32 * MIB)
    import_image(client, requests.ImportImage("web", (len(data),)), [[(0, data)]])
    _, connection, pending = client.stream(requests.ExportImage("web"))
    with connection, connection.makefile("rb") as rest:
        pending += rest.read(1000)
        cancel()
        assert b'{"ok":false' not in pending + rest.read()

    def export(interrupt: Callable[[], None]) -> int:
        done_bytes = 0
        with export_image(client, requests.ExportImage("web")) as (_, disk):
            for offset, size_bytes in paced(disk.extents(), 100_000):
                disk.read_into(offset, block := memoryview(bytearray(size_bytes)))
                assert bytes(block) == data[offset : offset + size_bytes]
                if not done_bytes:
                    interrupt()
                done_bytes += size_bytes
        return done_bytes

    assert export(client.hang_up) == len(data)
    with pytest.raises(OperationFailed, match="cancelled it"):
        export(cancel)


def test_transfers_say_why_they_wait_for_the_store(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    data, waits = os.urandom(48 * MIB), []

    def serve(port: int) -> int:
        return server.enter_context(closing(ChunkServer("127.0.0.1", port, store_handlers(files), None))).port

    def pieces() -> Iterator[tuple[int, bytes]]:
        yield 0, data[: 16 * MIB]
        server.close()
        yield 16 * MIB, data[16 * MIB :]

    def on_event(event: Any) -> None:
        if event.is_wait:
            waits.append(event.text)
            with suppress(LucError, OSError):  # it runs already
                serve(port)

    with (
        closing(FileStore(tmp_path / "store")) as files,
        ExitStack() as server,
        agent_of(tmp_path, monkeypatch, f"luc://127.0.0.1:{(port := serve(0))}") as client,
    ):
        import_image(client, requests.ImportImage("web", (len(data),)), [pieces()], on_event)
        assert f":{port}" in waits[0]
        waits.clear()
        with export_image(client, requests.ExportImage("web"), on_event) as (_, disk):
            server.close()
            export_disk(disk, tmp_path / "web.raw", progress=lambda *_: None)
        assert f":{port}" in waits[0]
    assert (tmp_path / "web.raw").read_bytes() == data


def test_luc_works_on_a_store_in_a_temporary_folder_that_the_agent_does_not_see(
    luc: Luc, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("LUC_DISKS_UNIT", "luc-disks.service")
    (tmp_path / "web.img").write_bytes(os.urandom(MIB))
    with TemporaryDirectory(dir="/var/tmp") as store, agent_of(tmp_path, monkeypatch, store) as client:
        assert luc("image", "import", tmp_path / "web.img").code == 0
        with pytest.raises(Refused, match="the agent has temporary folders of its own"):
            client.call(requests.Images())


def test_luc_uses_the_credentials_for_s3_that_it_was_given(
    luc: Luc, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def open_images(_: Path, user: str) -> operations.ImageOperations:
        return operations.ImageOperations(Library(tmp_path / "bucket"), user)

    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "only luc has it")
    monkeypatch.setattr("lucos.agent.admin.open_images", open_images)
    monkeypatch.setattr("lucos.control.image_worker.run_worker", None)
    with agent_of(tmp_path, monkeypatch, "s3://images"):
        assert luc("image", "ls").code == 0


def test_an_image_is_exported_while_its_disk_is_prefetched(luc: Luc, tmp_path: Path) -> None:
    (tmp_path / "web.img").write_bytes(data := os.urandom(MIB))
    luc("image", "import", tmp_path / "web.img")
    with closing(Library(tmp_path / "state")) as images, images.disk("web"):
        ran = luc("image", "export", "web", tmp_path / "copy.img")
    assert (ran.code, "without what was modified on its disk" in ran.err) == (0, True), ran
    assert (tmp_path / "copy.img").read_bytes() == data


def test_tags_select_images_and_go_with_them(luc: Luc, tmp_path: Path) -> None:
    def tagged(*tags: str) -> list[str]:
        ran = luc("image", "ls", "-o", "json", *(f"--tag={tag}" for tag in tags))
        return [row["name"] for row in msgspec.json.decode(ran.out)]

    (tmp_path / "base.img").write_bytes(os.urandom(MIB))
    luc("image", "import", tmp_path / "base.img", "--tag", "os=debian", "--tag", "test")
    luc("image", "clone", "base", "web", "--tag", "test")
    assert (tagged("test"), tagged("test", "os=debian")) == (["base", "web"], ["base"])
    assert luc("image", "tag", "web", "--add", "prod", "--remove", "test").out == "web has the tags prod\n"
    assert luc("image", "clone", "base", "web", "--tag", "late").code == 2
    assert "is not a tag" in luc("image", "ls", "--tag", "Prod!").err
    luc("image", "rm", "base", "--yes")
    luc("image", "gc")
    assert (tagged("test"), tagged("prod")) == ([], ["web"])
    with closing(Library(tmp_path / "state")) as images:
        assert [*images.catalogue.all_image_tags().values()] == [("prod",)]


def test_a_long_difference_comes_in_parts(luc: Luc, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("a", "b"):
        (tmp_path / name).write_bytes(b"".join(name.encode().ljust(MIB, b"\0") for _ in range(5)))
        luc("image", "import", tmp_path / name, "--format", "raw")
    monkeypatch.setattr(operations, "RANGES_MAX", 2)
    rows = msgspec.json.decode(luc("image", "diff", "a", "b", "-o", "json").out)
    assert [row["offset"] // MIB for row in rows] == [0, 1, 2, 3, 4]


def test_a_cancelled_import_makes_no_image(client: Client) -> None:
    def disk() -> Iterator[tuple[int, bytes]]:
        yield 0, os.urandom(MIB)
        assert Client(client.path).call(requests.CancelOperation(client.operation_id)).state == "cancelled"

    with pytest.raises(OperationFailed, match="cancelled it"):
        import_image(client, requests.ImportImage("half", sizes_bytes=(2 * MIB,)), [disk()])
    with pytest.raises(UnknownObject):
        client.call(requests.ImageInfo("half"))

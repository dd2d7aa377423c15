"""Images from the command line: imported, served, committed, cloned, exported; what goes wrong on the way."""

from __future__ import annotations

import os
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from threading import Thread
from typing import Any

import msgspec
import pytest

from lucos.actors.ports import RegistryPut
from lucos.actors.real.sqlite_registry import SqliteRecords
from lucos.api.answers import CheckpointRow
from lucos.cli import image_client
from lucos.cli.commands.storage import image
from lucos.common.errors import Refused
from lucos.control.config import AgentConfig, Identity, Images, RegistryConfig, dump_config
from lucos.disks.fuse.filesystem import SharedMirrors
from lucos.disks.guest.generations import Generations
from lucos.disks.mirrors.pins import renew_pins
from lucos.images.stores import FileStore
from lucos.images.stores.chunk_server import ChunkServer, store_handlers
from lucos.storage.library import Library
from support.images.image_server import serving
from support.ports import free_port

Luc = Callable[..., Any]
MIB = 1024 * 1024


@pytest.fixture
def disk(tmp_path: Path) -> Path:
    """A sparse disk of 64 MiB with data at its beginning and at 5 MiB."""
    path = tmp_path / "disk.img"
    with path.open("wb") as file:
        file.write(os.urandom(MIB))
        file.seek(5 * MIB)
        file.write(os.urandom(MIB))
        file.truncate(64 * MIB)
    return path


@pytest.fixture
def web(luc: Luc, disk: Path) -> str:
    assert luc("image", "import", disk, "--name", "web").code == 0
    return "web"


def said(ran: Any) -> str:
    """What a command that went well printed."""
    assert (ran.code, ran.err) == (0, "")
    return str(ran.out)


def refused(ran: Any, code: int = 2) -> str:
    """What a command that was refused said."""
    assert (ran.code, ran.out) == (code, "")
    assert ran.err.startswith("error: ")
    return str(ran.err)


def listed(ran: Any) -> Any:
    return msgspec.json.decode(said(ran))


@contextmanager
def opened() -> Iterator[Library]:
    """The images that `luc` would use now."""
    with image_client.ImageClient() as client:
        yield client.library("")


def the_same(a: Path, b: Path) -> bool:
    return subprocess.run(["qemu-img", "compare", a, b], check=False, capture_output=True).returncode == 0


# --- Without a disk that is served ----------------------------------------------------------------------


def test_import_and_export_keep_the_disk(luc: Luc, disk: Path, tmp_path: Path) -> None:
    assert said(luc("image", "import", disk)) == "imported disk: 64 MiB, of it 2 MiB data\n"
    for name in ("disk.qcow2", "disk.raw"):
        assert f"wrote {tmp_path / name}" in said(luc("image", "export", "disk", tmp_path / name))
        assert the_same(disk, tmp_path / name)
    assert (tmp_path / "disk.raw").stat().st_blocks * 512 < 3 * MIB
    error = refused(luc("image", "export", "disk", tmp_path / "disk.raw"))
    assert "disk.raw exists\nhint: --force replaces it" in error
    assert luc("image", "export", "disk", tmp_path / "disk.raw", "--force").code == 0
    assert luc("image", "import", tmp_path / "disk.qcow2", "--name", "again", "--codec", "lz4").code == 0
    assert "they are the same" in said(luc("image", "diff", "disk", "again"))


def test_an_image_goes_through_a_pipe(web: str, disk: Path, tmp_path: Path) -> None:
    command = [sys.executable, "-m", "lucos.cli", "image", "export", web, "-"]
    with (tmp_path / "copy.raw").open("wb") as file:
        subprocess.run(command, stdout=file, check=True)
    assert the_same(disk, tmp_path / "copy.raw")


def test_an_image_comes_from_the_web(
    luc: Luc, disk: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("no_proxy", "127.0.0.1")
    subprocess.run(["gzip", "-1", disk], check=True)
    sums = subprocess.run(["sha256sum", "disk.img.gz"], cwd=tmp_path, capture_output=True, check=True).stdout
    (tmp_path / "SHA256SUMS").write_bytes(sums)
    files = partial(SimpleHTTPRequestHandler, directory=str(tmp_path))
    with ThreadingHTTPServer(("127.0.0.1", 0), files) as server:
        Thread(target=server.serve_forever, args=(0.01,)).start()
        url = f"http://127.0.0.1:{server.server_port}/disk.img.gz"
        try:
            assert "imported disk: 64 MiB" in luc("image", "import", url, "--checksums", "SHA256SUMS").out
            assert luc("image", "import", f"{url}.gz", "--name", "none").code == 2
        finally:
            server.shutdown()
    assert "from disk.img.gz" in said(luc("image", "log", "disk"))
    assert not [*(tmp_path / "state" / "downloads").iterdir()]


def test_ls_shows_the_images(luc: Luc, web: str) -> None:
    _, row = said(luc("image", "ls")).splitlines()
    assert row.split()[:4] == ["web", "1", "64", "MiB"]
    (row,) = listed(luc("image", "ls", "-o", "json"))
    assert (row["version"], row["size_bytes"], row["tags"], row["about"]) == (1, 64 * MIB, {}, {})


def test_the_room_of_images_is_what_removing_them_frees(luc: Luc, web: str, disk: Path) -> None:
    """Of a clone that got a new release, which has some data twice."""

    def room() -> dict[str, tuple[int, int]]:
        rows = listed(luc("image", "ls", "--room", "-o", "json"))
        return {row["name"]: (row["own_bytes"] // MIB, row["shared_bytes"] // MIB) for row in rows}

    assert room() == {"web": (2, 0)}
    said(luc("image", "clone", "web", "shop"))
    assert room() == {"web": (0, 2), "shop": (0, 2)}
    with disk.open("r+b") as file:
        file.seek(30 * MIB)
        file.write(os.urandom(MIB) * 2)
    said(luc("image", "import", disk, "--name", "shop", "--as-version"))
    assert room() == {"web": (0, 2), "shop": (1, 2)}
    assert said(luc("image", "ls", "--room")).split()[:5] == ["IMAGE", "VERSION", "SIZE", "OWN", "SHARED"]
    assert "OWN" not in said(luc("image", "ls"))
    said(luc("image", "rm", "shop", "--yes"))
    assert "gave back 1 MiB" in said(luc("image", "gc"))


def test_what_checkpoints_made_is_listed_if_asked_for(luc: Luc, web: str, tmp_path: Path) -> None:
    with closing(Library(tmp_path / "state")) as images:
        images.catalogue.add("shop.web1", images.catalogue.get(web).blob, about={"of": "vm"})
    ran = luc("image", "ls")
    assert "shop.web1" not in ran.out
    assert ran.err == "not shown: 1 more, for the disks and saved memory of VMs; see luc image ls --all\n"
    assert "shop.web1" in said(luc("image", "ls", "--all"))


def test_tags_clones_and_versions(luc: Luc, web: str) -> None:
    assert said(luc("image", "tag", "web", "stable")) == "web@stable is version 1\n"
    assert said(luc("image", "clone", "web@stable", "shop")) == "cloned web@1 as shop\n"
    assert "from web@1" in said(luc("image", "log", "shop"))
    assert "2 MiB data" in said(luc("image", "info", "web@stable"))
    (first,) = listed(luc("image", "log", "web", "-o", "json"))
    assert (first["version"], first["tags"], first["note"]) == (1, ["stable"], "from disk.img")
    assert first["changed_bytes"] == 2 * MIB
    assert "removed the tag stable; web@1 stays" in said(luc("image", "rm", "web@stable"))
    assert "add --yes" in refused(luc("image", "rm", "web"))
    assert said(luc("image", "rm", "web", "--yes")) == "removed web\n"
    assert said(luc("image", "gc")) == "nothing to give back\n"  # the clone needs all of it
    assert said(luc("image", "rm", "shop", "--yes")) == "removed shop\n"
    assert "gave back 2 MiB" in said(luc("image", "gc"))


def test_what_a_killed_mount_had_fetched_is_given_back(luc: Luc, web: str, tmp_path: Path) -> None:
    with closing(Library(tmp_path / "state")) as images:
        blob = images.catalogue.get("web").blob
        mirrors = SharedMirrors(images.blobs, images.mounts_dir / "web" / "read-only")
        mirrors.take(blob, 1, writing=False)
        mirrors.release(blob, 1)
        # Here its process ends: nobody closes them.
    said(luc("image", "rm", "web", "--yes"))
    assert "gave back 2 MiB" in said(luc("image", "gc"))


def test_an_image_gets_a_new_release_and_goes_back(luc: Luc, web: str, disk: Path, tmp_path: Path) -> None:
    new = tmp_path / "new.raw"
    new.write_bytes(b"new" + disk.read_bytes()[3:])
    assert "no image wbe" in refused(luc("image", "import", new, "--name", "wbe", "--as-version"))
    assert "imported web@2" in said(luc("image", "import", new, "--name", "web", "--as-version"))
    assert "web@3 is the latest" in said(luc("image", "revert", "web@1", "--yes"))
    assert "they are the same" in said(luc("image", "diff", "web@1", "web"))
    assert "they are the same" not in said(luc("image", "diff", "web@2", "web"))
    changed = [row["changed_bytes"] for row in listed(luc("image", "log", "web", "-o", "json"))]
    assert changed == [MIB // 4, MIB // 4, 2 * MIB]


def test_no_running_vm_is_parted_from_its_disk(luc: Luc, disk: Path, tmp_path: Path) -> None:
    said(luc("image", "import", disk, "--name", "shop.web1"))
    with closing(Library(tmp_path / "state")) as images:
        Generations(images.blobs).begin("shop.web1", "disk")
    for command in (("import", disk, "--name", "shop.web1", "--as-version"), ("revert", "shop.web1@1", "-y")):
        assert "shop.web1 is the disk of a VM, and its latest" in refused(luc("image", *command), 5)
    with closing(Library(tmp_path / "state")) as images:
        Generations(images.blobs).end("shop.web1", "disk")
    assert "shop.web1@2" in said(luc("image", "import", disk, "--name", "shop.web1", "--as-version"))


def test_what_does_not_exist_or_is_taken_is_said(luc: Luc, web: str, disk: Path) -> None:
    assert "there is an image web already" in refused(luc("image", "import", disk, "--name", "web"))
    assert "there is an image web already" in refused(luc("image", "clone", "web", "web"))
    assert "images present: web" in refused(luc("image", "info", "wbe"))
    assert "debian:13 or debian:12" in refused(luc("image", "info", "debian"))
    assert "luc image build mini" in refused(luc("image", "info", "mini"))
    assert "no version 7\nhint: the latest is 1" in refused(luc("image", "export", "web@7", disk))
    assert "no tag 'old'" in refused(luc("image", "clone", "web@old", "x"))
    assert "cannot be the name" in refused(luc("image", "import", disk, "--name", "a/b"))
    assert "there is no format 'iso'" in refused(
        luc("image", "import", disk, "--format", "iso", "--name", "x")
    )
    assert "luc image serve web" in refused(luc("image", "commit", "web"), 5)
    assert "is the latest" in refused(luc("image", "rm", "web@1", "--yes"), 5)


@pytest.mark.parametrize("command", ["import", "export"])
def test_an_interrupted_command_leaves_nothing(
    command: str, luc: Luc, web: str, disk: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    before = sorted(os.listdir(tmp_path))

    @contextmanager
    def bar(_of: str) -> Iterator[Callable[[str, int, int], None]]:
        def tell(_what: str, done: int, _total: int) -> None:
            if done > 5 * MIB:
                raise KeyboardInterrupt

        yield tell

    monkeypatch.setattr(image, "byte_bar", bar)
    arguments = (disk, "--name", "x") if command == "import" else ("web", tmp_path / "x.qcow2")
    assert luc("image", command, *arguments).code == 130
    assert [row["name"] for row in listed(luc("image", "ls", "-o", "json"))] == ["web"]
    assert sorted(os.listdir(tmp_path)) == before


def test_damage_is_found_and_healed(luc: Luc, web: str, disk: Path, tmp_path: Path) -> None:
    assert "all is whole" in said(luc("image", "verify"))
    chunk = next((tmp_path / "state" / "store" / "chunks").glob("*/*"))
    chunk.write_bytes(b"x" * chunk.stat().st_size)
    ran = luc("image", "verify", "--repair")
    assert ran.code == 6
    assert "web@1" in ran.out
    assert "error: damaged: web@1\nhint: import the same files again" in ran.err
    said(luc("image", "import", disk, "--name", "again"))
    assert "all is whole" in said(luc("image", "verify"))


# --- Served ---------------------------------------------------------------------------------------------


def qemu_io(uri: str, *commands: str) -> None:
    options = [word for command in commands for word in ("-c", command)]
    done = subprocess.run(
        ["qemu-io", "-f", "raw", *options, uri], check=False, capture_output=True, text=True
    )
    assert done.returncode == 0, done.stdout + done.stderr
    assert "failed" not in done.stdout


def test_a_served_disk_is_committed_while_it_runs(luc: Luc, web: str, disk: Path, tmp_path: Path) -> None:
    address = f"unix:{tmp_path / 'web.sock'}"
    with serving("web", "--nbd", address) as uri:
        qemu_io(uri, "write -P 7 9M 64k", "flush")
        assert "served at" in said(luc("image", "info", "web"))
        assert "committed web@2: 256 KiB" in said(luc("image", "commit", "web", "--note", "sevens"))
        assert "nothing was modified since web@2" in said(luc("image", "commit", "web"))
        qemu_io(uri, "write -P 8 20M 64k", "flush")
        assert "served already" in refused(luc("image", "serve", "web", "--nbd", address), 5)
        assert "is being served" in refused(luc("image", "rm", "web", "--yes"), 5)
    assert not (tmp_path / "web.sock").exists()
    assert "modified   256 KiB, not committed" in said(luc("image", "info", "web"))
    for copying in (("clone", "web", "copy"), ("export", "web", tmp_path / "copy.raw")):
        assert "without the 256 KiB modified since; luc image commit web" in luc("image", *copying).err
    # What was not committed is there when the image is served again, and can be committed in between.
    with serving("web", "--nbd", address) as uri:
        qemu_io(uri, "read -P 7 9M 64k", "read -P 8 20M 64k")
    assert "committed web@3" in said(luc("image", "commit", "web"))
    rows = listed(luc("image", "log", "web", "-o", "json"))
    assert [(row["version"], row["note"]) for row in rows] == [(3, ""), (2, "sevens"), (1, "from disk.img")]
    assert [row["offset"] for row in listed(luc("image", "diff", "web@1", "web", "-o", "json"))] == [
        9 * MIB,
        20 * MIB,
    ]
    said(luc("image", "rm", "web@2", "--yes"))
    assert [row["changed_bytes"] for row in listed(luc("image", "log", "web", "-o", "json"))] == [
        None,
        2 * MIB,
    ]
    said(luc("image", "export", "web@1", tmp_path / "first.raw"))
    assert the_same(disk, tmp_path / "first.raw")


def test_whoever_lost_the_disk_cannot_commit(luc: Luc, web: str, tmp_path: Path) -> None:
    with serving("web", "--nbd", "tcp:127.0.0.1:0") as uri, closing(Library(tmp_path / "state")) as library:
        qemu_io(uri, "write -P 7 9M 64k")
        library.blobs.fence(library.catalogue.get("web").blob, epoch=7)
        assert "another host has taken this disk over" in refused(luc("image", "commit", "web"), 5)
        qemu_io(uri, "read -P 7 9M 64k")


@pytest.mark.lab
def test_an_image_is_served_as_a_file(luc: Luc, web: str, disk: Path, tmp_path: Path) -> None:
    folder = tmp_path / "mnt"
    folder.mkdir()
    with serving("web", "--fuse", str(folder)) as place:
        assert place == str(folder / "web" / "disk")
        qemu_io(place, "write -P 7 9M 64k", "flush")
        assert "committed web@2: 256 KiB" in said(luc("image", "commit", "web"))
        assert the_same(disk, folder / "web" / "1")
        assert the_same(Path(place), folder / "web" / "2")
        qemu_io(place, "write -P 8 20M 64k")
    assert not list(folder.iterdir())
    assert "modified   256 KiB, not committed" in said(luc("image", "info", "web"))
    with serving("web@1", "--fuse", str(folder)) as place:
        assert the_same(disk, Path(place))
    assert "either --nbd or --fuse" in refused(luc("image", "serve", "web"))


def test_a_fixed_version_is_served_to_read(luc: Luc, web: str) -> None:
    assert "all of web@1 is on this machine" in said(luc("image", "prefetch", "web@1"))
    with serving("web@1", "--nbd", "tcp:127.0.0.1:0") as uri:
        assert uri.startswith("nbd://127.0.0.1:")
        with pytest.raises(AssertionError):
            qemu_io(uri, "write -P 7 9M 64k")
        assert "web was never served" in refused(luc("image", "commit", "web"), 5)


def test_what_disks_of_removed_hosts_needed_is_given_up_when_asked_for(
    luc: Luc, web: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert "belong to no cluster" in refused(luc("image", "gc", "--orphans"), 2)
    with opened() as library:
        library.blobs.pin("old", library.catalogue.get(web).blob, 1)
        library.remove(web)
    registry = tmp_path / "registry"
    me = Identity(node="h1", listen="127.0.0.1", state_dir=str(tmp_path / "state"))
    (tmp_path / "h1.toml").write_text(
        dump_config(AgentConfig(agent=me, registry=RegistryConfig(path=str(registry))))
    )
    monkeypatch.delenv("LUC_STATE")
    monkeypatch.setattr(image_client, "CONFIG", tmp_path / "h1.toml")
    assert "luc image gc --orphans" in luc("image", "gc").err
    assert "does not know h1" in refused(luc("image", "gc", "--orphans", "--yes"), 4)
    with closing(SqliteRecords(registry)) as records:
        records.answer(RegistryPut(0, "member/h1", b"{}", 0), time.monotonic() + 30)
    assert "disks on h1 may need" in refused(luc("image", "gc", "--orphans", "--yes"), 5)
    with opened() as library:
        renew_pins(library.blobs, [])
    assert "add --yes" in refused(luc("image", "gc", "--orphans"), 2)
    assert "gave up 1 disk\ngave back" in said(luc("image", "gc", "--orphans", "--yes"))


def test_a_version_that_a_checkpoint_needs_stays(
    luc: Luc, agent: Any, web: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with opened() as library:
        blob = library.blobs.clone(library.catalogue.get(web).blob)
        library.catalogue.add("shop.db", blob, about={"of": "vm"})
        library.blobs.write(blob, 0, b"new")
    me = Identity(node="h1", listen="127.0.0.1", state_dir=str(tmp_path / "state"))
    (tmp_path / "h1.toml").write_text(dump_config(AgentConfig(agent=me)))
    monkeypatch.delenv("LUC_STATE")
    monkeypatch.setattr(image_client, "CONFIG", tmp_path / "h1.toml")
    agent.answers["checkpoints"] = [CheckpointRow("shop", 4, 0.0, images={"shop.db": "shop.db@1"})]
    assert "luc checkpoint rm shop 4" in refused(luc("image", "rm", "shop.db@1", "--yes"), 5)
    agent.answers["checkpoints"] = []
    assert "removed shop.db@1" in said(luc("image", "rm", "shop.db@1", "--yes"))


def test_the_image_of_a_vm_is_brought_up_to_date_before_it_is_read(
    luc: Luc, agent: Any, disk: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    said(luc("image", "import", disk, "--name", "shop.db"))
    me = Identity(node="h1", listen="127.0.0.1", state_dir=str(tmp_path / "state"))
    (tmp_path / "h1.toml").write_text(dump_config(AgentConfig(agent=me)))
    monkeypatch.delenv("LUC_STATE")
    monkeypatch.setattr(image_client, "CONFIG", tmp_path / "h1.toml")
    with opened() as library:
        Generations(library.blobs).begin("shop.db", "disk")
    agent.answers["store"] = Refused("the disk of shop.db is on h2, which does not answer")
    for command in (("export", "shop.db", tmp_path / "db.raw"), ("clone", "shop.db", "copy")):
        assert "is on h2" in refused(luc("image", *command), 5)
    assert "as it was last stored" in luc("image", "log", "shop.db").err
    said(luc("image", "clone", "shop.db@1", "older"))
    agent.answers["store"] = None
    assert "as it was last stored" in luc("image", "clone", "shop.db", "running").err
    with opened() as library:
        Generations(library.blobs).end("shop.db", "disk")
    said(luc("image", "clone", "shop.db", "stopped"))
    assert [request.image for request in agent.requests] == ["shop.db"] * 5


def test_every_host_of_a_cluster_uses_the_same_images(
    luc: Luc, web: str, disk: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """h1 has had an image since before it began a cluster, and offers its folder; h2 has joined."""
    port = free_port()
    (tmp_path / "state").rename(tmp_path / "h1")
    stores = Images((f"luc://127.0.0.1:{port}",), port=port)
    for node, address in (("h1", "127.0.0.1"), ("h2", "127.0.0.2")):
        me = Identity(node=node, listen=address, state_dir=str(tmp_path / node))
        kept = msgspec.structs.replace(stores, offer=node == "h1")
        (tmp_path / f"{node}.toml").write_text(dump_config(AgentConfig(agent=me, images=kept)))
    monkeypatch.delenv("LUC_STATE")
    monkeypatch.setattr(image_client, "CONFIG", tmp_path / "h1.toml")
    assert "web" in said(luc("image", "ls"))  # though no disk service runs
    monkeypatch.setattr(image_client, "CONFIG", tmp_path / "h2.toml")
    with closing(ChunkServer("127.0.0.1", port, store_handlers(FileStore(tmp_path / "h1" / "store")))):
        said(luc("image", "import", disk, "--name", "debian"))
    assert f"luc://127.0.0.1:{port}" in refused(luc("image", "ls"), 6)
    monkeypatch.setattr(image_client, "CONFIG", tmp_path / "h1.toml")
    assert [image["name"] for image in listed(luc("image", "ls", "-o", "json"))] == ["debian", "web"]

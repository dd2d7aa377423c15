"""The NBD server against clients of other projects: libnbd's tools, QEMU's and fio."""

from __future__ import annotations

import hashlib
import json
import os
import subprocess
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest
from nbd_loops import MappedFile

from lucos.disks.nbd.server import Export, NbdServer
from lucos.images.plain_file import PlainFile

MIB = 1 << 20
SIZE_BYTES = 24 * MIB


def run(*command: str | Path) -> str:
    done = subprocess.run([str(part) for part in command], capture_output=True, text=True)
    assert done.returncode == 0, done.stderr + done.stdout
    return done.stdout


@pytest.fixture
def raw(tmp_path: Path) -> Path:
    """An empty sparse disk."""
    path = tmp_path / "disk"
    path.touch()
    os.truncate(path, SIZE_BYTES)
    return path


@pytest.fixture(params=["unix", "tcp"])
def uri(request: pytest.FixtureRequest, raw: Path, tmp_path: Path, loop: str) -> Iterator[str]:
    address = f"unix:{tmp_path}/s" if request.param == "unix" else "tcp:127.0.0.1:0"
    with closing(MappedFile(raw)) as disk, closing(NbdServer([Export("", disk)], address)) as server:
        yield server.uri


def test_nbdinfo_shows_each_export(raw: Path, tmp_path: Path) -> None:
    with closing(PlainFile(raw)) as disk:
        exports = [Export("a", disk, description="the first"), Export("b/ä", disk, read_only=True)]
        with closing(NbdServer(exports, f"unix:{tmp_path}/s")) as server:
            shown = json.loads(run("nbdinfo", "--json", "--list", server.uri))
    first, second = shown["exports"]
    assert (first["export-name"], first["description"]) == ("a", "the first")
    assert (second["export-name"], second["export-size"]) == ("b/ä", SIZE_BYTES)
    assert first["contexts"] == ["base:allocation"]
    able = ("can_df", "can_flush", "can_fua", "can_multi_conn", "can_trim", "can_zero", "can_fast_zero")
    assert all(first[what] for what in able)
    assert not first["is_read_only"]
    assert second["is_read_only"]
    assert not second["can_trim"]


def test_what_nbdcopy_writes_it_reads_back(uri: str, raw: Path, tmp_path: Path) -> None:
    source, back = tmp_path / "source", tmp_path / "back"
    with source.open("wb") as file:
        file.write(os.urandom(5 * MIB + 4096))
        file.seek(16 * MIB)
        file.write(os.urandom(MIB))
        file.truncate(SIZE_BYTES)
    run("nbdcopy", "--flush", source, uri)
    run("nbdcopy", uri, back)
    hashes = {hashlib.sha256(path.read_bytes()).hexdigest() for path in (source, raw, back)}
    assert len(hashes) == 1
    assert "identical" in run("qemu-img", "compare", "-f", "raw", "-F", "raw", uri, source)
    assert back.stat().st_blocks * 512 < 8 * MIB, "holes are kept"


def test_qemu_sees_patterns_and_holes(uri: str) -> None:
    steps = (
        "write -P 0xab 1000 70000",
        "read -P 0xab 1000 70000",
        "write -z 4096 8192",  # keeps its room
        "read -P 0 4096 8192",
        "read -P 0xab 12288 58712",
        "write -f -P 3 5M 3M",
        "read -P 3 5M 3M",
        "discard 6M 1M",
        "read -P 0 6M 1M",
        "write -z -u 7M 1M",
        "read -P 0 7M 1M",
        "flush",
    )
    run("qemu-io", "-f", "raw", *(part for step in steps for part in ("-c", step)), uri)
    data = [
        (extent["start"], extent["length"])
        for extent in json.loads(run("qemu-img", "map", "--output=json", "-f", "raw", uri))
        if extent["data"]
    ]
    assert data[-1] == (5 * MIB, MIB)
    assert sum(length for _, length in data) < 2 * MIB


def test_fio_finds_what_it_wrote(uri: str, tmp_path: Path) -> None:
    job = (
        "--name=verify",
        "--ioengine=nbd",
        f"--uri={uri}",
        "--rw=randwrite",
        "--bsrange=512-128k",
        "--bs_unaligned",
        "--iodepth=16",
        f"--size={SIZE_BYTES}",
        "--io_size=12M",
        "--verify=crc32c",
        "--verify_fatal=1",
        "--verify_state_save=0",
        "--end_fsync=1",
        "--output-format=json",
    )
    shown = run("fio", *job)
    (result,) = json.loads(shown[shown.index("{") :])["jobs"]
    assert result["error"] == 0
    assert result["read"]["total_ios"] > 100

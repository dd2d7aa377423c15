"""`luc cp`, with this machine's shell in the place of a guest's."""

from __future__ import annotations

import random
import subprocess
import tarfile
from base64 import b64encode
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from lucos.api.answers import GuestRan
from lucos.api.client import Client
from lucos.api.requests import Exec
from lucos.cli.guest_files import unpack

Luc = Callable[..., Any]


@pytest.fixture(autouse=True)
def shell(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def call(_: Client, request: Exec, **__: object) -> list[GuestRan]:
        line = request.line.replace("/var/tmp/luc-cp", f"{tmp_path}/luc-cp")
        done = subprocess.run(["sh", "-c", line], input=request.data, capture_output=True, check=False)
        return [GuestRan("shop.db", done.returncode, b64encode(done.stdout).decode(), done.stderr.decode())]

    monkeypatch.setattr(Client, "call", call)
    monkeypatch.setenv("LUC_SOCKET", "none")
    monkeypatch.chdir(tmp_path)


def test_a_folder_goes_there_and_back(luc: Luc, tmp_path: Path) -> None:
    folder, data = Path("it's $(here)"), random.Random(1).randbytes(600_000)
    folder.mkdir()
    (folder / "data").write_bytes(data)
    (folder / "link").symlink_to("data")
    assert luc("cp", folder, f"db:{tmp_path}/a b").out == "copied to shop.db\n"
    assert "left out back/a b/link" in luc("cp", f"db:{tmp_path}/a b", "back/").err
    assert Path("back/a b/data").read_bytes() == data
    assert not list(tmp_path.glob("luc-cp*"))


def test_mistakes(luc: Luc, tmp_path: Path) -> None:
    assert "exactly one side" in luc("cp", "a", "b").err
    assert "begins with /" in luc("cp", "a", "db:b").err
    assert "gone: No such file" in luc("cp", "gone", f"db:{tmp_path}").err
    ran = luc("cp", f"db:{tmp_path}/gone", ".")
    assert (ran.code, "failed for shop.db: cp:" in ran.err) == (6, True)
    Path("file").write_text("some")
    assert "must fit into its /var/tmp" in luc("cp", "file", "db:/dev/full").err
    assert not list(tmp_path.glob("luc-cp*"))


def test_an_archive_of_a_guest_stays_in_its_place() -> None:
    with tarfile.open("a.tar", "w") as archive:
        archive.addfile(tarfile.TarInfo("copy/../beside"))
    with tarfile.open("a.tar") as archive, pytest.raises(ValueError, match="outside"):
        unpack(archive, Path("place"))


def test_windows_gets_the_archive_as_pieces_of_a_file(luc: Luc, monkeypatch: pytest.MonkeyPatch) -> None:
    asked: list[Exec] = []
    monkeypatch.setattr(Client, "call", lambda _, request, **__: asked.append(request) or [GuestRan("pc", 0)])
    Path("Bob's").write_bytes(data := random.Random(1).randbytes(100_000))
    assert luc("cp", "Bob's", "pc:C:\\Users").out == "copied to pc\n"
    assert {request.shell for request in asked} == {"powershell"}
    Path("archive").write_bytes(b"".join(request.data for request in asked if request.piece))
    with tarfile.open("archive") as archive:
        assert archive.extractfile("files/Bob's").read() == data
    assert asked[-2].line.endswith("-LiteralPath 'files/Bob''s' -Destination 'C:\\Users'")
    assert "below /" in luc("cp", "pc:C:\\", ".").err

"""Requests to the process that has a disk open."""

from __future__ import annotations

import json
import logging
import socket
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from threading import Thread

import pytest

from lucos.common.errors import LucError, Refused, Unreachable
from lucos.disks.service.control import NAME, Request, Unsupported, answering, ask, operation, request
from lucos.hypervisors.disk_client import Disks
from lucos.model import VmSpec
from lucos.storage import protocol


@request("divide")
class Divide(Request[int]):
    a: int
    b: int = 1


def _refuse() -> None:
    raise Refused("not now", hint="later")


def test_requests_are_answered_or_refused(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    # Longer than a socket's address may be.
    folder = tmp_path / ("a" * 100) / "b"
    folder.mkdir(parents=True)
    (folder / NAME).touch()  # left by a process that was killed
    with pytest.raises(Unreachable):
        ask(folder, Divide(6, 2))
    with answering(folder, [operation(Divide)(lambda a, b: a // b), operation(protocol.Names)(_refuse)]):
        assert ask(folder, Divide(6, 2)) == 3
        assert ask(folder, Divide(6)) == 6
        with pytest.raises(Refused, match="not now") as caught:
            ask(folder, protocol.Names())
        assert caught.value.hint == "later"
        caplog.set_level(logging.CRITICAL)
        with pytest.raises(LucError, match="internal error: ValidationError"):
            ask(folder, Divide(6, "2"))
        with pytest.raises(Unsupported):
            ask(folder, protocol.Last())
    with pytest.raises(Unreachable):
        ask(folder, Divide(6, 2))
    assert not (folder / NAME).exists()


def test_a_failure_is_not_taken_for_an_older_service(tmp_path: Path) -> None:
    def fail(disks: list[str]) -> None:
        raise KeyError("elsewhere_bytes")

    # Else the disk would count as whole.
    with answering(tmp_path, [operation(protocol.ElsewhereBytes)(fail)]), pytest.raises(LucError):
        Disks(tmp_path, 0).elsewhere_bytes("a", VmSpec("shop.db", "shop", "base"))


@contextmanager
def failing_as_0_2() -> Iterator[list[object]]:
    """Answer one request in this folder with an internal error, as that release does."""
    heard: list[object] = []

    def answer() -> None:
        with server.accept()[0] as client, client.makefile("rb") as lines:
            heard.append(json.loads(lines.readline()))
            client.sendall(b'{"error":["LucError","internal error: in any words",""]}\n')

    with socket.create_server(NAME, family=socket.AF_UNIX) as server:
        (thread := Thread(target=answer, daemon=True)).start()
        yield heard
        thread.join()


@pytest.mark.parametrize(
    ("asked", "sent", "lacks"),
    [
        (protocol.Attach("a", "base", "db"), {"disk": "a", "image": "base", "vm": "db"}, False),
        (
            protocol.Attach("a", "base", "db", again=True),
            {"disk": "a", "image": "base", "vm": "db", "again": True, "former": ""},
            True,
        ),
        (protocol.Know([]), {"others": []}, False),
        (protocol.Know([], "paris"), {"others": [], "site": "paris"}, True),
        (protocol.Shut("a"), {"disk": "a"}, True),
    ],
)
def test_what_a_service_of_0_2_lacks_is_told_from_its_failures(
    asked: Request, sent: dict[str, object], lacks: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    with failing_as_0_2() as heard, pytest.raises(LucError) as caught:
        ask(tmp_path, asked)
    assert heard == [{"op": asked.op, "args": sent}]
    assert isinstance(caught.value, Unsupported) is lacks


def test_an_agent_of_0_2_is_understood(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def answer_to(op: str, **args: object) -> dict[str, object]:
        with socket.socket(socket.AF_UNIX) as client, client.makefile("rb") as lines:
            client.connect(NAME)
            client.sendall(json.dumps({"op": op, "args": args}).encode() + b"\n")
            return json.loads(lines.readline())

    monkeypatch.chdir(tmp_path)
    disk = {"disk": "a", "image": "base", "vm": "db", "seed": None}
    with answering(tmp_path, [operation(protocol.Attach)(lambda again, **_: {"again": repr(again)})]):
        for word, again in (("", "False"), ("left", "True"), ("last", "True")):
            assert answer_to("attach", **disk, again=word) == {"result": {"again": again}}
        assert "KeyError: 'discard'" in answer_to("discard", vms=["db"])["error"][1]
        assert "unexpected keyword" in answer_to("attach", **disk, colour="red")["error"][1]

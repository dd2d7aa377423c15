"""Requests to the process that has a disk open."""

from __future__ import annotations

import logging
from pathlib import Path

import pytest

from lucos.common.errors import LucError, Refused, Unreachable
from lucos.disks.service.control import NAME, Request, Unsupported, answering, ask, operation, request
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

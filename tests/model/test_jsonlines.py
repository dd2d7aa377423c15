"""Lines of JSON on a socket."""

from __future__ import annotations

import socket

import pytest

from lucos.common.errors import Stale
from lucos.common.jsonlines import Failure, LineReader, LineTooLong, encode_line


def test_lines_come_whole_and_raw_bytes_after_them_are_kept() -> None:
    near, far = socket.socketpair()
    with near, far:
        lines = LineReader(near, pending=b'{"a"')
        far.sendall(b":1}\n" + encode_line("two\nlines") + b"raw")
        far.shutdown(socket.SHUT_WR)
        assert [lines.read(), lines.read()] == [b'{"a":1}', b'"two\\nlines"']
        with pytest.raises(EOFError):
            lines.read()
        assert lines.pending == b"raw"


def test_a_line_has_a_bound() -> None:
    near, far = socket.socketpair()
    with near, far:
        lines = LineReader(near, bytes_max=4)
        far.sendall(b"123\n1234\n")
        assert lines.read() == b"123"
        with pytest.raises(LineTooLong):
            lines.read()


def test_a_stale_revision_keeps_its_class_so_that_a_client_can_plan_again() -> None:
    failure = Failure.of(Stale("shop has changed"))
    assert failure.kind == "Refused", "as earlier clients expect"
    assert isinstance(failure.error(), Stale)

"""Disks are for the user that QEMU runs as alone, also after their service was started again."""

from __future__ import annotations

import os
from contextlib import closing
from pathlib import Path

from lucos.disks.nbd.server import NbdServer
from lucos.disks.service.qemu_user import QemuUser, admit, known_user, open_way


def _mode(path: Path) -> int:
    return path.stat().st_mode & 0o777


def test_disks_are_for_one_user(tmp_path: Path) -> None:
    user, socket = QemuUser(os.geteuid(), os.getegid()), tmp_path / "run/disks.sock"
    old = os.umask(0o077)
    try:
        open_way(socket.parent)
    finally:
        os.umask(old)
    assert _mode(socket.parent) == 0o711
    assert known_user(tmp_path) is None
    admit(tmp_path, socket, user)  # before there is a service
    assert known_user(tmp_path) == user
    with closing(NbdServer([], f"unix:{socket}", user)):
        assert _mode(socket) == 0o600
    with closing(NbdServer([], f"unix:{socket}")):
        admit(tmp_path, socket, user)
        assert _mode(socket) == 0o600

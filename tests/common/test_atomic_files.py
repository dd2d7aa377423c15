"""Atomic replacement under failures and concurrent writers."""

import os
from concurrent.futures import ThreadPoolExecutor

import pytest

from lucos.common.atomic_files import replacing, write_atomically, write_durably


def test_a_full_drive_leaves_only_the_old_file(tmp_path, monkeypatch):
    def full(_fd):
        raise OSError("no space")

    monkeypatch.setattr(os, "fdatasync", full)
    monkeypatch.setattr(os, "fsync", full)
    write_atomically(path := tmp_path / "file", b"old")  # never flushes
    with pytest.raises(OSError, match="no space"):
        write_durably(path, b"new")
    assert [file.read_bytes() for file in tmp_path.iterdir()] == [b"old"]


def test_a_secret_does_not_inherit_the_mode_of_a_file_left_by_a_crash(tmp_path):
    (tmp_path / "key.tmp").touch(0o644)
    write_durably(path := tmp_path / "key", b"secret")
    assert [*tmp_path.iterdir()] == [path]
    assert path.stat().st_mode & 0o777 == 0o600


def test_the_last_of_two_concurrent_writers_wins(tmp_path):
    with replacing(path := tmp_path / "file") as temporary, ThreadPoolExecutor() as pool:
        temporary.write_bytes(b"slow")
        pool.submit(write_atomically, path, b"quick").result()
        assert path.read_bytes() == b"quick"
    assert [file.read_bytes() for file in tmp_path.iterdir()] == [b"slow"]

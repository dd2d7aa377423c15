"""Fixtures for backup tests."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from lucos.images.blobs import Blobs
from support.images.backups import Site
from support.images.memory_store import MemoryStore


@pytest.fixture
def site(tmp_path: Path) -> Iterator[Site]:
    with closing(Blobs([MemoryStore()])) as blobs:
        yield Site(tmp_path, blobs)

"""A new cluster with two owners for each test."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from support.web.owners import OwnedLuc, owned_luc


@pytest.fixture
def luc(tmp_path: Path) -> Iterator[OwnedLuc]:
    with owned_luc(tmp_path) as made:
        yield made


@pytest.fixture
def queue(tmp_path: Path) -> Iterator[OwnedLuc]:
    with owned_luc(tmp_path, "queue") as made:
        yield made

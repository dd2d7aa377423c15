"""The real store under random image commands, collections and lost hosts; a failure prints its replay."""

from __future__ import annotations

import pytest

from support.images.store_history import lived


@pytest.mark.sample(3)
def test_the_store_keeps_what_it_promised_and_ends_empty(store_history_seed: int) -> None:
    print(*lived(store_history_seed).lines, sep="\n")

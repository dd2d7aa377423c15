"""A memory volume on real disk services."""

import pytest

from support.storage.memory_stories import MemoryOutlivesItsHost


@pytest.mark.parametrize("replicated", [0, 1])
def test_saved_memory_outlives_its_host(storage_history, replicated):
    storage_history(replicated, kind=MemoryOutlivesItsHost)

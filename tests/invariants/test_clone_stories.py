"""A clone that shares its original's files meets merges, crashes, failovers and a full pool."""

import pytest

from support.storage.clone_stories import Cloned


@pytest.mark.parametrize("story", Cloned.__subclasses__())
def test_a_clone_in_a_pool(storage_history, story):
    storage_history(0, kind=story)

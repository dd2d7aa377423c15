"""A restore to a pool meets crashes, failovers, checkpoints and commits."""

import pytest

from support.storage.restore_stories import STORIES


@pytest.mark.parametrize("story", STORIES)
def test_a_restore_to_a_pool(storage_history, story):
    storage_history(0, kind=story)

"""A clone that shares its original's files meets merges, crashes, failovers and a full pool."""

import pytest

from lucos.disks.mirrors.local.merge import Merge
from support.storage.clone_stories import Cloned, ThreeGenerationsGoTheirOwnWays


@pytest.mark.parametrize("story", Cloned.__subclasses__())
def test_a_clone_in_a_pool(storage_history, story):
    storage_history(0, kind=story)


@pytest.mark.slow
@pytest.mark.parametrize(
    "fault",
    [
        (Merge._next_pair, "self._layers.is_shared(pair[0])", "False"),
        (Merge._free_hidden, "self._layers.is_shared(layer)", "False"),
        (Merge._merge_sealed, "if not is_shared:", "if True:"),
    ],
)
def test_a_write_to_a_shared_file_is_noticed(storage_history, fault):
    with pytest.raises(AssertionError, match="has wrong data"):
        storage_history(0, [fault], kind=ThreeGenerationsGoTheirOwnWays)

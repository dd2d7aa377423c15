"""Stopped disks, checkpoints and TPM states cross between the real disk services of two sites."""

import pytest

from support.storage.cargo_stories import Shipped


@pytest.mark.slow
@pytest.mark.parametrize("story", Shipped.__subclasses__())
def test_a_stopped_ve_moves(storage_history, story):
    storage_history(0, kind=story)

"""Disks on a medium that fills up, fails and goes down, compared with a model.

Disks read ahead in threads, so a seed that failed may take a hundred runs to fail again.
"""

from __future__ import annotations

import os
from contextlib import closing
from functools import partial
from pathlib import Path
from random import Random
from tempfile import TemporaryDirectory

import pytest
from seeded import seeded

from support.images.disk_hosts import VmHistory
from support.storage.disk_history import History

MEMORY = "/dev/shm" if os.access("/dev/shm", os.W_OK) else None
"""Where files cost the least; `support.images.medium` decides what becomes of them."""


@partial(seeded, quick_cases=1000)
def test_what_was_flushed_is_read_back_or_an_error(random: Random) -> None:
    with pytest.MonkeyPatch.context() as patch, TemporaryDirectory(dir=MEMORY) as folder:
        History(random, Path(folder), patch).run()


@partial(seeded, quick_cases=25)
def test_a_vm_keeps_what_its_durability_promises(random: Random) -> None:
    with (
        pytest.MonkeyPatch.context() as patch,
        TemporaryDirectory(dir=MEMORY) as folder,
        closing(VmHistory(random, Path(folder), patch)) as history,
    ):
        history.run()

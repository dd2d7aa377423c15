"""The checks that precede each request of another host."""

import pytest

from lucos.images.stores.requests import InvalidRequest, check_request
from lucos.images.stores.wire import Frame, Op

ABOUT_DISKS = [op for op in Op if op.name.startswith(("DISK_", "REPLICA_", "SEAL_", "JOURNAL_"))]


@pytest.mark.parametrize("op", ABOUT_DISKS, ids=lambda op: op.name)
def test_a_request_about_a_disk_names_no_other_folder(op):
    check_request(Frame(op, "0b1c-2d", 0, 0, 0))
    with pytest.raises(InvalidRequest, match="is not the name of a disk"):
        check_request(Frame(op, "../0b1c-2d", 0, 0, 0))

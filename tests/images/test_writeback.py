"""A replica starts write-back of sequential writes before the flush."""

import pytest

from lucos.disks.replicas import writeback
from lucos.disks.replicas.writeback import WriteBack

MIB = 1 << 20


@pytest.mark.parametrize(
    ("offsets_mib", "ranges_mib"),
    [
        (range(10, 19), [(10, 4), (14, 4)]),
        ([8, 0, 9, 1], [(0, 10)]),
        (range(0, 1000, 100), []),
    ],
)
def test_only_runs_of_writes_go_to_the_drive_early(
    monkeypatch: pytest.MonkeyPatch, offsets_mib: list[int], ranges_mib: list[tuple[int, int]]
) -> None:
    begun: list[tuple[int, int]] = []
    monkeypatch.setattr(
        writeback, "begin_writing", lambda _, at, size: begun.append((at // MIB, size // MIB))
    )
    monkeypatch.setattr("lucos.images.mounts.file_system", lambda _: "ext4")
    file = WriteBack(-1)
    for offset_mib in offsets_mib:
        file.note(offset_mib * MIB, MIB)
    assert begun == ranges_mib

"""Groups byte ranges, so that one system call serves many."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator

from lucos.images.disk import Range


def joined(ranges: Iterable[Range], may_include: Callable[[int, int], bool] | None = None) -> list[Range]:
    """Sort ranges, and join those that touch, or whose gap the result `may_include`."""
    found: list[Range] = []
    for begin, end in sorted(ranges):
        if found and (begin <= found[-1][1] or (may_include and may_include(found[-1][1], begin))):
            found[-1] = found[-1][0], max(found[-1][1], end)
        else:
            found.append((begin, end))
    return found


def batches(ranges: Iterable[Range], span_bytes: int) -> Iterator[list[Range]]:
    """Split sorted ranges into lists that each lie within `span_bytes`."""
    batch: list[Range] = []
    for begin, end in ranges:
        for at in range(begin, end, span_bytes):
            until = min(at + span_bytes, end)
            if batch and until - batch[0][0] > span_bytes:
                yield batch
                batch = []
            batch.append((at, until))
    if batch:
        yield batch

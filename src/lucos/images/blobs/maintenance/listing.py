"""Lists the chunks of a large store in bounded memory."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from itertools import islice

from lucos.images.blobs.providers import TRASH
from lucos.images.stores.base import ChunkStore, Entry
from lucos.images.stores.outages import retried

LISTED_MAX = 32_768
"""Where a list has more wanted objects, the rest is listed folder by folder."""
ASKED_MAX = 1024
"""Keys in one request."""

_CHUNKS = tuple(f"chunks/{byte:02x}/" for byte in range(256))
_FOLDERS = {
    "chunks/": _CHUNKS,
    TRASH: tuple(
        TRASH + folder for folder in ("blobs/", *_CHUNKS, "forgotten/", "labels/", "nvram/", "tags/")
    ),
}


def listed_batches(store: ChunkStore, prefix: str, wanted: Callable[[str], bool]) -> Iterator[list[Entry]]:
    """Yield the `wanted` objects under a prefix in batches.

    No listing stays open while the caller works, because a remote store would time out.
    """

    @retried
    def listed(folder: str, after: str = "", most: int | None = None) -> list[Entry]:
        return [*islice((each for each in store.list(folder) if each.key > after and wanted(each.key)), most)]

    def in_lots(entries: list[Entry]) -> Iterator[list[Entry]]:
        return (entries[at : at + ASKED_MAX] for at in range(0, len(entries), ASKED_MAX))

    first = listed(prefix, most=LISTED_MAX)
    yield from in_lots(first)
    if len(first) == LISTED_MAX:
        last = first.pop().key
        first.clear()
        for folder in _FOLDERS[prefix]:
            if folder > last or last.startswith(folder):
                yield from in_lots(listed(folder, after=last))

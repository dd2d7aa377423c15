"""Finds out which chunks a store can read back. `has` only says which ones it was given."""

from __future__ import annotations

import logging
from collections.abc import Iterable

from lucos.images.blobs.chunks import ChunkRef, check_packed
from lucos.images.stores.base import ChunkStore, NoObject, StoreFailed
from lucos.images.stores.files import FileStore
from lucos.images.stores.media_errors import media_error
from lucos.images.stores.remote import ChunkVerifier

log = logging.getLogger("lucos.images")


def intact(store: ChunkStore, keys: Iterable[str]) -> set[str]:
    """The chunks among `keys` that were read just now and match their hashes. Raises `StoreFailed`.

    The store's own host reads them if it can, and marks damaged copies.
    """
    if not (asked := [*keys]):
        return set()
    if isinstance(store, ChunkVerifier) and (found := store.intact(asked)) is not None:
        return found
    return {key for key in store.has(asked) if _is_intact(store, key)}


def _is_intact(store: ChunkStore, key: str) -> bool:
    try:
        if not store.vouches(key, data := store.get(key)):
            check_packed(ChunkRef.of(key), data)
    except NoObject:
        return False
    except (ValueError, StoreFailed) as error:
        if isinstance(error, StoreFailed) and not media_error(error):
            raise
        log.warning("%s in the store %s is damaged: %s", key, store.name, error)
        if isinstance(store, FileStore):
            store.mark_damaged(key)
        return False
    return True

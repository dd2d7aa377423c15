"""Where objects are kept: the ChunkStore port and its adapters (files, S3, other hosts)."""

from lucos.images.stores.addresses import open_store, open_stores
from lucos.images.stores.base import ChunkStore, Entry, NoObject, StoreAway, StoreFailed
from lucos.images.stores.files import FileStore

__all__ = [
    "ChunkStore",
    "Entry",
    "FileStore",
    "NoObject",
    "StoreAway",
    "StoreFailed",
    "open_store",
    "open_stores",
]

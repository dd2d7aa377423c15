"""Chunks: pieces of images, addressed by the hash of their uncompressed data for deduplication."""

from __future__ import annotations

from functools import lru_cache
from types import ModuleType
from typing import NamedTuple

from blake3 import blake3

from lucos.common.errors import EnvironmentMissing, InputError
from lucos.images.stores.base import Data

CODECS = {"none": 0, "lz4": 1, "zstd": 2}
"""The compression codecs, and their numbers in trees."""
_SUFFIXES = ("", ".lz4", ".zst")

CHUNK_BYTES = 256 * 1024
CHUNK_BYTES_MIN = 4 * 1024
CHUNK_BYTES_MAX = 16 * 1024 * 1024
ENTRY_BYTES = 36
ID_BYTES = 33
"""The length of the prefix of a packed `ChunkRef` that identifies the chunk."""


class ChunkRef(NamedTuple):
    """A chunk as trees name it: `hash` of its plain bytes, `codec` number, and where to look for it first.

    `providers` are up to three marks of providers (see `providers.mark`), 0 for none. Only hash and codec say
    which chunk it is.
    """

    hash: bytes
    codec: int
    providers: bytes = b"\0\0\0"

    @property
    def key(self) -> str:
        name = self.hash.hex()
        return f"chunks/{name[:2]}/{name}{_SUFFIXES[self.codec]}"

    @classmethod
    def of(cls, key: str) -> ChunkRef:
        name, dot, suffix = key.rpartition("/")[2].partition(".")
        return cls(bytes.fromhex(name), _SUFFIXES.index(dot + suffix))

    def pack(self) -> bytes:
        return self.hash + bytes((self.codec,)) + self.providers

    @classmethod
    def unpack(cls, entry: bytes) -> ChunkRef:
        return cls(entry[:32], entry[32], entry[33:ENTRY_BYTES])


def digest(data: Data) -> bytes:
    return blake3(data).digest()


@lru_cache(maxsize=64)
def zeros_digest(size_bytes: int) -> bytes:
    return digest(bytes(size_bytes))


def pack(data: Data, codec: int) -> tuple[int, Data]:
    """Compress a chunk. Returns the codec and the data; codec 0 if compression gains nothing."""
    packed: Data = data
    if codec == CODECS["lz4"]:
        packed = _module("lz4.block").compress(data, store_size=False)
    elif codec == CODECS["zstd"]:
        packed = _module("zstandard").compress(data, level=1)
    return (codec, packed) if len(packed) < len(data) else (0, data)


def unpack(packed: Data, codec: int, size_bytes: int) -> bytes:
    """Decompress a chunk of at most `size_bytes`. Raises `ValueError` for invalid data."""
    try:
        if codec == CODECS["lz4"]:
            plain: bytes = _module("lz4.block").decompress(packed, uncompressed_size=size_bytes)
            return plain
        zstd = _module("zstandard")
        if zstd.frame_content_size(packed) > size_bytes:
            raise ValueError("larger than a chunk")
        return bytes(zstd.decompress(packed, max_output_size=size_bytes))
    except EnvironmentMissing:
        raise
    except Exception as error:  # the libraries' own classes
        raise ValueError(str(error)) from error


def check_packed(ref: ChunkRef, packed: bytes) -> None:
    """Raise `ValueError` unless the stored bytes match the chunk's hash."""
    plain = unpack(packed, ref.codec, CHUNK_BYTES_MAX) if ref.codec else packed
    if digest(plain) != ref.hash:
        raise ValueError("it has another hash")


def check_codec(codec: str) -> int:
    """The number of a codec. Raises if the codec is unknown or its library is missing."""
    if codec not in CODECS:
        raise InputError(f"no codec {codec!r}", hint=f"codecs are {', '.join(CODECS)}")
    if codec != "none":
        _module("lz4.block" if codec == "lz4" else "zstandard")
    return CODECS[codec]


def _module(name: str) -> ModuleType:
    from importlib import import_module

    try:
        return import_module(name)
    except ImportError:
        package = name.partition(".")[0]
        raise EnvironmentMissing(
            f"Python's {package} is not installed", hint="pip install 'lucos[compression]'"
        ) from None

"""Compresses values that are too large for etcd. A VE with many rules repeats them for each VM."""

from __future__ import annotations

import zlib

from lucos.actors.real.etcd_client import EtcdFailed

# Of one request; etcd's own limit is 1.5 MiB.
VALUE_BYTES_MAX = 1_500_000
_PACKED = b"\0zlib\0"


def packed(key: str, value: bytes) -> bytes:
    """The value itself if it fits into etcd, else compressed. Raises `EtcdFailed` if that is too large."""
    if len(value) <= VALUE_BYTES_MAX:
        return value
    small = _PACKED + zlib.compress(value, 1)
    if len(small) > VALUE_BYTES_MAX:
        raise EtcdFailed(f"too large: {key} has {len(small):,} bytes, and one may have {VALUE_BYTES_MAX:,}")
    return small


def unpacked(value: bytes) -> bytes:
    return zlib.decompress(value[len(_PACKED) :]) if value.startswith(_PACKED) else value

"""Checks each request of another host before the disk service acts on it."""

from __future__ import annotations

import re

from lucos.images.stores.wire import FRAME_BYTES_MAX, Frame, Op

WORDS_BYTES = 64 * 1024
EXPECTED_BYTES = 8 * 1024 * 1024
"""Size limit of `DISK_EXPECT`, which carries the guest's floppy-sized cloud-init seed as text."""
READ_BYTES = 64 * 1024 * 1024

_OF_REPLICAS = frozenset(op for op in Op if op.name.startswith("REPLICA_"))
_PAYLOAD_BYTES: dict[int, int] = {
    **dict.fromkeys(Op, 0),
    **dict.fromkeys(_OF_REPLICAS, WORDS_BYTES),
    Op.REPLICA_WRITE: READ_BYTES,
    Op.REPLICA_SCRUB: READ_BYTES,
    Op.DISK_RENAME: WORDS_BYTES,
    Op.PUT: FRAME_BYTES_MAX,
    Op.CREATE: FRAME_BYTES_MAX,
    Op.HAS: FRAME_BYTES_MAX,
    Op.DELETE: FRAME_BYTES_MAX,
    Op.RENAME: WORDS_BYTES,
    Op.PEER_READ: WORDS_BYTES,
    Op.PEER_NEWS: WORDS_BYTES,
    Op.SEAL_READ: WORDS_BYTES,
    Op.DISK_EXPECT: EXPECTED_BYTES,
    Op.DISK_RELEASE: WORDS_BYTES,
    Op.DISK_CANCEL: WORDS_BYTES,
}
"""The payload size limit of each operation."""
_OF_IMAGES = frozenset(
    (Op.PUT, Op.PUT_END, Op.CREATE, Op.GET, Op.HAS, Op.LIST, Op.DELETE, Op.RENAME, Op.FREE)
) | {Op.PEER_READ, Op.PEER_NEWS}
"""The key of every other operation is the name of a disk."""
# They name folders here. A dot would lead to the files beside another disk.
DISK_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9_-]{0,127}")


class InvalidRequest(ConnectionError):
    """An invalid request, after which the connection is closed."""


def check_request(frame: Frame) -> None:
    """Raise `InvalidRequest` for an invalid request. The store validates object keys itself."""
    most = _PAYLOAD_BYTES.get(frame.code)
    if most is None:
        raise InvalidRequest(f"there is no operation {frame.code}")
    if frame.payload_bytes > most:
        raise InvalidRequest(f"{Op(frame.code).name} with {frame.payload_bytes} bytes")
    if frame.code not in _OF_IMAGES and not DISK_NAME.fullmatch(frame.key):
        raise InvalidRequest(f"{frame.key[:200]!r} is not the name of a disk")
    if frame.code == Op.DISK_READ and (frame.size_bytes > READ_BYTES or frame.offset >= 2**62):
        raise InvalidRequest(f"{frame.size_bytes} bytes of a disk from {frame.offset} on")

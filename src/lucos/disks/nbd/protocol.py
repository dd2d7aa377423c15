"""The numbers and layouts of the NBD protocol, named as in its specification (nbd's doc/proto.md)."""

from __future__ import annotations

import errno
from enum import IntEnum, IntFlag
from struct import Struct

GREETING = Struct(">8s8sH")
"""Magic, magic of the newstyle handshake, handshake flags."""
NBD_MAGIC = b"NBDMAGIC"
OPTION_MAGIC = b"IHAVEOPT"
FIXED_NEWSTYLE, NO_ZEROES = 1, 2
CLIENT_FLAGS = Struct(">I")

OPTION = Struct(">8sII")
"""Magic, option, length of its data."""
OPTION_REPLY = Struct(">QIII")
"""Magic, option, reply, length of its data."""
OPTION_REPLY_MAGIC = 0x3E889045565A9

REQUEST = Struct(">IIQQI")
"""Magic, command with its flags in the upper half, cookie, offset, length."""
REQUEST_MAGIC = 0x25609513
SIMPLE = Struct(">IIQ")
"""Magic, error, cookie: an answer without structure, before its data if it has any."""
SIMPLE_BYTES = SIMPLE.size
SIMPLE_MAGIC = 0x67446698
CHUNK = Struct(">IIQI")
"""Magic, flags in the upper half and type, cookie, length of what follows: a part of a structured answer."""
CHUNK_MAGIC = 0x668E33EF
DATA = Struct(">IIQIQ")
"""A chunk's header, and the offset of the data that follows."""
DONE_DATA, DONE_STATUS, DONE_ERROR = ((1 << 16) + kind for kind in (1, 5, (1 << 15) + 1))
"""Chunk types with the DONE flag set. Each of our replies has a single chunk."""


class Option(IntEnum):
    EXPORT_NAME = 1
    ABORT = 2
    LIST = 3
    STARTTLS = 5
    INFO = 6
    GO = 7
    STRUCTURED_REPLY = 8
    LIST_META_CONTEXT = 9
    SET_META_CONTEXT = 10


class Reply(IntEnum):
    ACK = 1
    SERVER = 2
    INFO = 3
    META_CONTEXT = 4
    ERR_UNSUP = (1 << 31) + 1
    ERR_INVALID = (1 << 31) + 3
    ERR_UNKNOWN = (1 << 31) + 6
    ERR_TOO_BIG = (1 << 31) + 9


class Info(IntEnum):
    EXPORT = 0
    NAME = 1
    DESCRIPTION = 2
    BLOCK_SIZE = 3


class Feature(IntFlag):
    """Transmission flags: what an export can do."""

    HAS_FLAGS = 1 << 0
    READ_ONLY = 1 << 1
    FLUSH = 1 << 2
    FUA = 1 << 3
    TRIM = 1 << 5
    WRITE_ZEROES = 1 << 6
    DF = 1 << 7
    MULTI_CONN = 1 << 8
    CACHE = 1 << 10
    FAST_ZERO = 1 << 11


# Plain numbers: requests are compared with these.
READ, WRITE, DISC, FLUSH, TRIM, CACHE, WRITE_ZEROES, BLOCK_STATUS = range(8)
COMMAND = 0xFFFF
"""Mask of the command bits in a request's second field."""
FUA, NO_HOLE, DF, REQ_ONE, FAST_ZERO = (1 << bit for bit in range(16, 21))
FLAGS = {
    READ: FUA | DF,
    WRITE: FUA,
    FLUSH: FUA,
    TRIM: FUA,
    CACHE: FUA,
    WRITE_ZEROES: FUA | NO_HOLE | FAST_ZERO,
    BLOCK_STATUS: FUA | REQ_ONE,
}
"""The flags that each command may have; FUA is allowed, and means nothing, where nothing is written."""

ALLOCATION, ALLOCATION_ID = "base:allocation", 1
HOLE_ZERO = 3
"""The state of an unallocated extent that reads as zeros; 0 is data."""

_ERRORS = {
    errno.EPERM: 1,
    errno.EACCES: 1,
    errno.EROFS: 1,
    errno.ENOMEM: 12,
    errno.EINVAL: 22,
    errno.ENOSPC: 28,
    errno.EDQUOT: 28,
    errno.EFBIG: 28,
    errno.EOVERFLOW: 75,
    errno.ENOTSUP: 95,
    errno.ESHUTDOWN: 108,
}


def error_number(number: int | None) -> int:
    """The protocol's error for an errno; EIO (5) for all it has no number for."""
    return _ERRORS.get(number or 0, 5)

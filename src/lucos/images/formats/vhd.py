"""VHD files of Azure and Hyper-V.

A fixed VHD is a raw disk followed by a footer. The other types also start with a copy of the footer.
"""

from __future__ import annotations

import struct

FOOTER_BYTES = 512
_FOOTER = struct.Struct(">8s40xQ4xII")
"""The footer's cookie, disk size in bytes, disk type and checksum (the complement of the byte sum)."""
_SUM = slice(64, 68)
_FIXED, _CHILD = 2, 4


def is_child(beginning: bytes) -> bool:
    """Whether these first bytes are those of a differencing VHD."""
    return beginning.startswith(b"conectix") and _FOOTER.unpack_from(beginning)[2] == _CHILD


def disk_bytes(footer: bytes) -> int | None:
    """The disk size in a fixed VHD's footer; None if `footer` is not such a footer."""
    if len(footer) != FOOTER_BYTES:
        return None
    mark, size_bytes, kind, checksum = _FOOTER.unpack_from(footer)
    summed = ~(sum(footer) - sum(footer[_SUM])) & 0xFFFFFFFF
    return size_bytes if (mark, kind, checksum) == (b"conectix", _FIXED, summed) else None

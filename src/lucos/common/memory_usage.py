"""The memory of this process, on every system that Python runs on."""

from __future__ import annotations

import ctypes
import sys
from contextlib import suppress
from pathlib import Path

_MADV_COLLAPSE = 25
_HUGE = 2**21


def use_huge_pages() -> None:
    """Ask Linux (6.1 or later) to put the heap into pages of 2 MiB; without effect where it cannot.

    That speeds up a process that reaches all over a large heap, as the CPU translates fewer addresses.
    """
    if sys.platform != "linux":
        return
    with suppress(OSError):
        madvise = ctypes.CDLL(None).madvise
        for line in Path("/proc/self/maps").read_bytes().splitlines():
            span, access, _, _, _, *name = line.split()
            if access == b"rw-p" and name in ([], [b"[heap]"]):
                begin, end = (int(edge, 16) for edge in span.split(b"-"))
                for page in range(-(-begin // _HUGE), end // _HUGE):
                    madvise(ctypes.c_void_p(page * _HUGE), ctypes.c_size_t(_HUGE), _MADV_COLLAPSE)


def peak_rss_mb() -> float | None:
    """The peak resident memory of this process in MiB, or None on Windows."""
    try:
        import resource
    except ImportError:
        return None
    peak = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
    # Bytes on macOS, kilobytes elsewhere.
    return peak / (2**20 if sys.platform == "darwin" else 1024)

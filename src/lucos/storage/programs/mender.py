"""Restores missing copies of images, outside the process that serves guests.

Its one argument is `ServiceSettings` as JSON.
"""

from __future__ import annotations

import logging
import sys
import time
from contextlib import closing

from lucos.common.errors import LucError
from lucos.images.blobs.maintenance.repair import repair
from lucos.images.blobs.standby_copies import RATE_BYTES_S
from lucos.storage.daemon import begin_background

log = logging.getLogger("lucos.images")


def main(text: str) -> None:
    settings = begin_background(text)
    began_s, copied = time.monotonic(), 0

    def pace(size_bytes: int) -> None:
        nonlocal copied
        copied += size_bytes
        time.sleep(max(0.0, began_s + copied / RATE_BYTES_S - time.monotonic()))

    try:
        with closing(settings.open_blobs()) as blobs:
            done = repair(blobs, pace=pace)
    except LucError as error:
        log.error("the repair failed, and is repeated: %s", error.in_full)
        sys.exit(1)
    log.info("the repair copied %d chunks", done.chunks)
    if lost := len(done.lost) + done.more_lost:
        log.error(
            "at least %d chunks are readable on no reachable host; luc image verify names the images", lost
        )
    if done.degraded:
        log.error("%d chunks still have too few copies, as hosts are full or unreachable", done.degraded)
        sys.exit(1)


if __name__ == "__main__":
    main(sys.argv[1])

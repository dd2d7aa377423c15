"""Runs one garbage collection, outside the process that serves guests.

Its one argument is `ServiceSettings` as JSON.
"""

from __future__ import annotations

import logging
import sys
from contextlib import closing

from lucos.common.errors import LucError
from lucos.compat.gc_hold import check_hold
from lucos.images.blobs.maintenance.garbage_collection import collect
from lucos.images.blobs.maintenance.repair import take_in
from lucos.storage.daemon import begin_background

log = logging.getLogger("lucos.images")


def main(text: str) -> None:
    settings = begin_background(text)
    try:
        check_hold(settings.folder.parent)
        with closing(settings.open_blobs()) as blobs:
            if settings.shared:  # the images of a store that has just joined would count as unused
                take_in(blobs)
            done = collect(blobs)
    except LucError as error:
        log.error("garbage collection failed: %s (%s)", error.message, error.hint)
        sys.exit(1)
    log.info("garbage collection freed %d MiB", done.size_bytes >> 20)


if __name__ == "__main__":
    main(sys.argv[1])

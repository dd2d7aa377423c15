"""A process that writes numbers to a mirror, tells each once it is written, and commits all the while.

Number n goes to slot n modulo all, so that the slots tell which number was last.
"""

from __future__ import annotations

import os
import sys
import threading
from itertools import count
from pathlib import Path

from lucos.disks.mirrors import Mirror
from lucos.images.blobs import Blobs
from lucos.images.stores.files import FileStore

CHUNK = 16 * 1024
SIZE = 64 * CHUNK
SLOTS = [chunk * CHUNK + 1000 + chunk for chunk in range(64)]


def main(folder: Path, done: int) -> None:
    mirror = Mirror.open(folder / "mirror", Blobs([FileStore(folder / "store")]))

    def commit() -> None:
        while True:
            mirror.commit()

    threading.Thread(target=commit).start()
    for number in count(done + 1):
        data = number.to_bytes(8, "big")
        mirror.write(SLOTS[number % len(SLOTS)], memoryview(data))
        os.write(1, data)


if __name__ == "__main__":
    main(Path(sys.argv[1]), int(sys.argv[2]))

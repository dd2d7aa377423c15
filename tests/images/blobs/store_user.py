"""A process that uses a store until it is killed: `python store_user.py FOLDER SEED ACTS`.

Each line it prints is a promise: a version that was published with these bytes, or a name that was removed.
"""

from __future__ import annotations

import os
import sys
from pathlib import Path
from random import Random

from blake3 import blake3

from lucos.common.errors import Refused
from lucos.images.blobs import Blobs
from lucos.images.blobs.catalogue import Catalogue
from lucos.images.blobs.maintenance.garbage_collection import collect
from lucos.images.stores import FileStore

SMALL = 4096


def promise(*words: object) -> None:
    # One write, so that a kill cannot cut the line. With PYTHONUNBUFFERED, print writes each word alone.
    os.write(sys.stdout.fileno(), f"{' '.join(map(str, words))}\n".encode())


def main() -> None:
    folder, seed, acts = Path(sys.argv[1]), int(sys.argv[2]), int(sys.argv[3])
    random, blobs = Random(seed), Blobs([FileStore(folder)])
    catalogue = Catalogue(blobs)
    with blobs.protecting():  # others collect meanwhile
        log = blobs.create(chunk_bytes=SMALL)
        catalogue.add(f"log{seed}", log)
    contents = bytearray()
    for act in range(acts):
        data = bytes([random.randrange(4)]) * random.randrange(1, 40 * SMALL) + b"%d" % act
        contents += data
        number = blobs.append(log, data)
        promise("published", f"log{seed}", number, blake3(contents).hexdigest())
        # All write to one blob as well, a line each.
        blobs.append(catalogue.get("shared").blob, b"%d %d\n" % (seed, act))
        promise("line", seed, act)
        with blobs.protecting():
            catalogue.add(f"clone{seed}.{act}", blobs.clone(log))
        if random.random() < 0.7:
            catalogue.remove(f"clone{seed}.{act}")
            promise("removed", f"clone{seed}.{act}")
        if random.random() < 0.3:
            try:
                collect(blobs)
            except Refused:
                promise("refused")
    blobs.close()


if __name__ == "__main__":
    main()

"""A process that mounts images from a store of files; it says so on its standard output."""

from __future__ import annotations

import json
import sys
from contextlib import closing
from pathlib import Path

from lucos.disks.fuse.filesystem import mount
from lucos.disks.mirrors import Mirror
from lucos.images.blobs import Blobs
from lucos.images.stores.files import FileStore


def main(root: Path, names: dict[str, str], writable: bool) -> None:
    """Mount at `mnt`; the first image also has a disk of its own."""
    blobs = Blobs([FileStore(root / "store")])
    name, blob = next(iter(names.items()))
    folder = root / "disk"
    disk = Mirror.open(folder, blobs) if folder.exists() else Mirror.create(folder, blobs, blobs.open(blob))
    with closing(blobs), closing(disk):
        mount(
            root / "mnt",
            blobs,
            names,
            root / "mirrors",
            disks={f"{name}/disk": disk},
            writable=writable,
            mounted=lambda: print("mounted", flush=True),
        )


if __name__ == "__main__":
    main(Path(sys.argv[1]), json.loads(sys.argv[2]), sys.argv[3] == "writable")

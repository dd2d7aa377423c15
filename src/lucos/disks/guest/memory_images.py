"""The memory images that clones resume from. A host fetches each once, from other hosts where it can."""

from __future__ import annotations

import shutil
from contextlib import ExitStack, closing, suppress
from pathlib import Path
from tempfile import TemporaryDirectory
from threading import Lock, Timer

from lucos.common.errors import OperationFailed
from lucos.disks.guest.vm_images import VmImages, memory_of
from lucos.disks.mirrors import Mirror
from lucos.disks.mirrors.local.copy import DISK
from lucos.disks.mirrors.mirror import MirrorSettings
from lucos.images.blobs import Blobs
from lucos.images.blobs.catalogue import Catalogue
from lucos.images.formats.qemu import Progress
from lucos.images.peers import Peers
from lucos.images.stores.outages import paced, retried

# How long a memory image stays cached after the last clone, for later clones and other hosts.
KEPT_S = 120.0
_PIECE_BYTES = 16 * 1024 * 1024
# A clone rewrites the description at the start of the file, which libvirt limits to 4 MiB.
HEAD_BYTES = 5 * 1024 * 1024


class Memories:
    def __init__(self, folder: Path, blobs: Blobs, peers: Peers, images: VmImages) -> None:
        shutil.rmtree(folder, ignore_errors=True)
        self._folder, self._blobs, self._peers = folder, blobs, peers
        self._images = images
        self._lock = Lock()
        self._files: dict[str, Path] = {}
        self._mirrors = ExitStack()
        self._timer = Timer(KEPT_S, self.close)

    def copy(self, image: str, path: str) -> None:
        """Put the memory of a checkpoint (`NAME@NUMBER`) into a file, of which only the head may change."""
        blob = Catalogue(self._blobs).get(memory_of(image)).blob
        with self._lock:
            self._timer.cancel()
            try:
                if blob not in self._files:
                    with self._images.transfer(memory_of(image), "fetching its memory") as progress:
                        self._files[blob] = self._fetch(blob, progress)
                _lend(self._files[blob], Path(path))
            except OSError as error:
                raise OperationFailed(f"the memory of {image} cannot be copied: {error}") from error
            finally:
                self._timer = Timer(KEPT_S, self.close)
                self._timer.daemon = True
                self._timer.start()

    def close(self) -> None:
        with self._lock:
            self._timer.cancel()
            self._files.clear()
            self._mirrors.close()

    def _fetch(self, blob: str, progress: Progress) -> Path:
        self._folder.mkdir(exist_ok=True)
        folder = Path(self._mirrors.enter_context(TemporaryDirectory(dir=self._folder)))
        memory, settings = self._blobs.open(blob), MirrorSettings(learn=False)
        mirror = Mirror.create(folder, self._blobs, memory, settings, peers=self._peers, own=False)
        self._mirrors.enter_context(closing(mirror))
        for offset, size_bytes in paced([(0, memory.size_bytes)], _PIECE_BYTES):
            progress("", offset, memory.size_bytes)
            retried(mirror.ready)(offset, size_bytes)
        return folder / DISK


def _lend(original: Path, path: Path) -> None:
    """Hard-link a copy to `path`. Once that link is deleted, the copy serves the next clone."""
    path.unlink(missing_ok=True)
    copies = [*original.parent.glob("copy-*")]
    if free := next((copy for copy in copies if copy.stat().st_nlink == 1), None):
        with original.open("rb") as source, free.open("r+b") as target:
            target.write(source.read(HEAD_BYTES))
        path.hardlink_to(free)
        return
    path.touch(0o600)
    shutil.copyfile(original, path)
    with suppress(OSError):  # on another file system each clone gets a new copy
        original.with_name(f"copy-{len(copies)}").hardlink_to(path)

"""CDs, served to whichever QEMU asks for one by name. So a VM finds its CD on any host, unannounced."""

from __future__ import annotations

import logging
import shutil
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from pathlib import Path
from tempfile import TemporaryDirectory
from threading import Lock

from lucos.common.errors import AlreadyExists, InputError, LucError, UnknownObject
from lucos.disks.mirrors import Mirror
from lucos.disks.nbd.server import Export
from lucos.images.blobs import Blobs
from lucos.images.blobs.catalogue import Catalogue, Reference
from lucos.images.boot_detection import CD
from lucos.images.peers import Peers
from lucos.images.plain_file import PlainFile
from lucos.model.vm.hardware import CD_EXPORT

log = logging.getLogger(__name__)


class Cds:
    """Serves CD images. `folder` caches the CDs that VMs on this host use."""

    def __init__(self, folder: Path, blobs: Blobs, peers: Peers | None = None) -> None:
        shutil.rmtree(folder, ignore_errors=True)
        self._folder = folder
        self._blobs = blobs
        self._peers = peers
        self._catalogue = Catalogue(blobs)
        self._lock = Lock()
        self._open: dict[str, tuple[Export, ExitStack]] = {}
        self._drives: Counter[str] = Counter()

    def version(self, image: str) -> str:
        """Resolve a CD to a fixed `NAME@NUMBER`. Returns "" if the CD was removed."""
        found = self._find(image)
        return f"{found.image.name}@{found.version.number}" if found else ""

    def empty_disk(self, cd: str) -> str:
        """The name of an image that has no data, and asks for the same hardware as the CD."""
        found = self._find(cd)
        about = {key: value for key, value in found.image.about.items() if key != CD} if found else {}
        name = "+".join(("empty", "for", *about.values()))
        if not self._catalogue.has(name):
            with suppress(AlreadyExists), self._blobs.protecting():
                self._catalogue.add(name, self._blobs.create(1 << 20), about={**about, "of": "empty"})
        return name

    @contextmanager
    def lend(self, name: str) -> Iterator[Export | None]:
        """The export of that name while a client uses it; None if there is none."""
        with self._lock:
            if name not in self._open and name.startswith(CD_EXPORT):
                try:
                    self._open[name] = self._load(name)
                except LucError as error:
                    log.warning("%s cannot be served: %s", name, error)
            export = self._open[name][0] if name in self._open else None
            self._drives[name] += 1
        try:
            yield export
        finally:
            with self._lock:
                self._drives -= Counter([name])
                if name in self._open and name not in self._drives:
                    self._open.pop(name)[1].close()

    def _find(self, image: str) -> Reference | None:
        with suppress(UnknownObject, InputError):
            found = self._catalogue.resolve(image)
            return found if CD in found.image.about else None
        return None

    def _load(self, name: str) -> tuple[Export, ExitStack]:
        self._folder.mkdir(exist_ok=True)
        disk: Mirror | PlainFile
        with ExitStack() as stack:
            folder = Path(stack.enter_context(TemporaryDirectory(dir=self._folder)))
            if found := self._find(name.removeprefix(CD_EXPORT)):
                snapshot = self._blobs.snapshot(found.version)
                disk = Mirror.create(folder, self._blobs, snapshot, peers=self._peers, own=False)
            else:  # a VM whose CD was removed can still move and wake
                (folder / "blank").write_bytes(bytes(2048))
                disk = PlainFile(folder / "blank", read_only=True)
            return Export(name, stack.enter_context(closing(disk)), read_only=True), stack.pop_all()

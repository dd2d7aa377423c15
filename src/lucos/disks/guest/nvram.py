"""The UEFI variables and the TPM of a VM, which go wherever its disk goes.

On a host they are files where libvirt lets QEMU and swtpm write, called after the disk. In the store they are
records beside the VM's image: `nvram/BLOB/NUMBER` for a checkpoint, `nvram/BLOB/latest` for the next start.
"""

from __future__ import annotations

import re
import shutil
import zlib
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from threading import Lock

import msgspec

from lucos.common.atomic_files import write_durably
from lucos.images.blobs import Blobs, Version
from lucos.images.blobs.catalogue import Catalogue
from lucos.images.stores.base import NoObject
from lucos.images.uefi import FIRMWARE_FILES, first_variables

LIBVIRT = Path("/var/lib/libvirt")
_TPM = "tpm"

Files = dict[str, bytes]
"""Compressed file contents, keyed like the result of `places`."""


def places(disk: str) -> dict[str, Path]:
    """The files of a domain: the variables of each firmware, and the TPM."""
    if not re.fullmatch(r"[0-9a-f-]{36}", disk):
        return {}
    variables = {firmware: LIBVIRT / f"qemu/nvram/{disk}.{firmware}" for firmware in FIRMWARE_FILES}
    return {**variables, _TPM: LIBVIRT / f"swtpm/{disk}/tpm2/tpm2-00.permall"}


def without_tpm(files: Files) -> Files:
    """Only the UEFI variables. An image may be shared, and a TPM has secrets."""
    return {name: data for name, data in files.items() if name != _TPM}


class Nvram:
    def __init__(self, blobs: Blobs) -> None:
        self._records = blobs.records
        self._catalogue = Catalogue(blobs)
        self._lock = Lock()
        self._saved: dict[str, Files] = {}

    # --- On this host -----------------------------------------------------------------------------------

    def read(self, disk: str) -> Files:
        files = {}
        for name, path in places(disk).items():
            with suppress(FileNotFoundError, PermissionError):  # without root there are no VMs
                files[name] = zlib.compress(path.read_bytes(), 1)
        return files

    def write(self, disk: str, files: Files) -> None:
        """libvirt hands the files to the users of QEMU and swtpm when the VM starts."""
        for name, path in places(disk).items():
            if name in files:
                for folder in reversed(path.parents):
                    if not folder.exists():
                        folder.mkdir(exist_ok=True)
                        folder.chmod(0o711)
                write_durably(path, zlib.decompress(files[name]))

    def delete(self, disk: str) -> None:
        self._saved.pop(disk, None)
        for name, path in places(disk).items():
            with suppress(OSError):
                if name == _TPM:
                    shutil.rmtree(path.parents[1])
                else:
                    path.unlink()

    # --- In the store -----------------------------------------------------------------------------------

    def restore(self, disk: str, image: str, firmware: str, own: str = "") -> None:
        """Write the files of a VM that boots from its `own` image if there is one, else from `image`."""
        if not (files := self.read(disk)):  # else it goes on with the disk that it left here
            image = own if own and self._catalogue.has(own) else image
            files = self.of(image, self._catalogue.resolve(image).version)
        if firmware in FIRMWARE_FILES and firmware not in files:
            files[firmware] = zlib.compress(first_variables(firmware), 1)
        self.write(disk, files)

    def save(self, disk: str, vm: str, prepare: Callable[[], None]) -> None:
        """Keep the files for the next start if they have changed. `prepare` makes the VM's image."""
        if self.read(disk) != self._saved.get(disk, {}):
            prepare()
            with self._lock:  # an earlier reading must not replace a later one
                files = self.read(disk)
                self._put(files, self._catalogue.get(vm).blob)
                self._saved[disk] = files

    def reset(self, disk: str, files: Files, vm: str) -> None:
        """Replace the files of a stopped disk, and those that a failover of `vm` would use, if given."""
        with self._lock:
            self.delete(disk)
            self.write(disk, files)
            if blob := vm and self._catalogue.get(vm).blob:
                self._set_next_start(files, blob)

    def keep(self, files: Files, checkpoint: Version) -> None:
        self._put(files, checkpoint.blob, checkpoint.number)

    def adopt(self, files: Files, latest: Version) -> None:
        """Make these the files of an image's latest version, and of its next start."""
        if not self._get(latest.blob, latest.number):  # else it is a checkpoint, which has its own
            self.keep(files, latest)
        self._set_next_start(files, latest.blob)

    def of(self, image: str, version: Version) -> Files:
        """The files that go with `NAME` or `NAME@N`, which is that version."""
        return ("@" in image and self._get(version.blob, version.number)) or self._get(version.blob)

    def forget(self, blob: str, number: int) -> None:
        self._records.delete([_key(blob, number)])

    def _get(self, blob: str, number: int = 0) -> Files:
        try:
            return msgspec.msgpack.decode(self._records.get(_key(blob, number)), type=Files)
        except NoObject:
            return {}

    def _set_next_start(self, files: Files, blob: str) -> None:
        if files:
            self._put(files, blob)
        else:
            self.forget(blob, 0)

    def _put(self, files: Files, blob: str, number: int = 0) -> None:
        if files:
            self._records.put(_key(blob, number), msgspec.msgpack.encode(files))


def _key(blob: str, number: int) -> str:
    return f"nvram/{blob}/{number or 'latest'}"

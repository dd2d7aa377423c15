"""VMA, the format of vzdump's backups of VMs, as vma_spec.txt of Proxmox's pve-qemu specifies it.

A header has the configuration files and the list of devices. Extents follow, each with up to 59 clusters of
any devices in any order, without their blocks of zeros. Only headers have checksums, and nothing marks the
end: an archive is whole when each cluster of each device has come once.
"""

from __future__ import annotations

import hashlib
import re
import struct
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import IO, NamedTuple

from lucos.common.errors import InputError, OperationFailed
from lucos.common.texts import size_of
from lucos.images.drive import unreserved_bytes
from lucos.images.formats.packed import Unpacked, first_bytes, streamed
from lucos.images.formats.qemu import Progress
from lucos.images.plain_file import write_all

MAGIC = b"VMA\0"
HEADER_BYTES_MAX = 32 * 1024 * 1024
DEVICES_BYTES_MAX = 256 * 1024**4
"""For all devices together. Tracking their clusters takes 2 MiB of memory per TiB."""
MEMORY = "vmstate"
"""The device with a VM's memory. Its size in the header is not binding."""

_BLOCK_BYTES, _CLUSTER_BYTES, _SECTOR_BYTES = 4096, 65536, 512
_HEADER = struct.Struct(">4xI16s8x16sIII")
"""Version, UUID, MD5, offset and size of the blobs, size of the header."""
_CONFIG_NAMES, _CONFIG_DATA, _DEVICES, _TABLES_END = 2044, 3068, 4096, 12288
_EXTENT = struct.Struct(">4s2xH16s16s")
"""Magic, count of blocks, UUID and MD5. For each cluster follow its mask of blocks, device and number."""
_EXTENT_BYTES = 512
_SPACE_CHECK_BYTES = 64 * 1024 * 1024
_FIRMWARE = re.compile(r"drive-(efidisk|tpmstate)\d.*")


class Device(NamedTuple):
    name: str
    size_bytes: int

    @property
    def is_disk(self) -> bool:
        return self.name != MEMORY and not _FIRMWARE.fullmatch(self.name)


class Header(NamedTuple):
    """`files` has the configuration files by name, and `devices` the devices by their id."""

    uuid: bytes
    files: dict[str, bytes]
    devices: dict[int, Device]

    @property
    def disks(self) -> list[str]:
        return [device.name for device in self.devices.values() if device.is_disk]


def is_backup(path: Path) -> bool:
    """Whether the file is a VMA archive, compressed or not."""
    return first_bytes(path, len(MAGIC)) == MAGIC


def read_header(path: Path) -> Header:
    with _opened(path, lambda *_: None) as archive:
        return archive.header()


def extract(path: Path, names: Sequence[str], progress: Progress) -> list[Unpacked]:
    """Verify the whole archive in one pass, and write the devices `names` to anonymous sparse files."""
    try:
        with _opened(path, progress) as archive, ExitStack() as held:
            header = archive.header()
            devices = {device.name: device for device in header.devices.values()}
            files = {name: held.enter_context(tempfile.TemporaryFile(prefix="luc-import-")) for name in names}
            for name, file in files.items():
                file.truncate(-(-devices[name].size_bytes // _SECTOR_BYTES) * _SECTOR_BYTES)
            # The data is hardly ever smaller than the archive.
            _check_space(path, path.stat().st_size if files else 0)
            checked = 0
            for device, offset, data in archive.data(header):
                if target := files.get(device.name):
                    if archive.position >= checked:
                        _check_space(path, min(_SPACE_CHECK_BYTES, device.size_bytes))
                        checked = archive.position + _SPACE_CHECK_BYTES
                    write_all(target.fileno(), offset, data)
            return [Unpacked(f"{path}, its disk {name}", files[name]) for name in names]
    except OSError as error:
        raise _cannot_unpack(path, str(error.strerror)) from None


def _check_space(path: Path, needed_bytes: int) -> None:
    if (free_bytes := unreserved_bytes(tempfile.gettempdir())) < needed_bytes:
        why = f"not enough space: it needs {size_of(needed_bytes)} or more, {size_of(free_bytes)} are free"
        raise _cannot_unpack(path, why)


def _cannot_unpack(path: Path, why: str) -> OperationFailed:
    hint = f"the data of its disks is unpacked in {tempfile.gettempdir()}; TMPDIR names another folder"
    return OperationFailed(f"{path} cannot be unpacked: {why}", hint=hint)


@contextmanager
def _opened(path: Path, progress: Progress) -> Iterator[_Archive]:
    with streamed(path, progress) as stream:
        yield _Archive(path, stream)


def _md5(data: bytes, field: int) -> bytes:
    """The checksum of a header, which counts its own `field` as zeros."""
    return hashlib.md5(data[:field] + bytes(16) + data[field + 16 :], usedforsecurity=False).digest()


class _Clusters:
    """Which clusters of a device have come."""

    def __init__(self, device: Device) -> None:
        self.count = self.missing = -(-device.size_bytes // _CLUSTER_BYTES)
        self._bits = bytearray(-(-self.count // 8))

    def add(self, number: int) -> bool:
        """False if the device has no such cluster, or if it has come before."""
        if number >= self.count or self._bits[number >> 3] >> (number & 7) & 1:
            return False
        self._bits[number >> 3] |= 1 << (number & 7)
        self.missing -= 1
        return True

    def first_missing(self) -> int:
        index = len(self._bits) - len(self._bits.lstrip(b"\xff"))
        return 8 * index + next(bit for bit in range(8) if not self._bits[index] >> bit & 1)


class _Archive:
    """`position` counts bytes after decompression."""

    def __init__(self, path: Path, stream: IO[bytes]) -> None:
        self._path, self._stream = path, stream
        self.position = 0
        self._place = "in its header"

    def header(self) -> Header:
        data = self._read(_HEADER.size)
        version, uuid, md5, blobs_offset, blobs_bytes, size_bytes = _HEADER.unpack(data)
        if not _TABLES_END <= size_bytes <= HEADER_BYTES_MAX:
            raise self._damaged(0, f"a header cannot have {size_bytes:,} bytes")
        data += self._read(size_bytes - len(data))
        if _md5(data, 32) != md5:
            raise self._damaged(0, "the MD5 checksum differs")
        if version != 1:
            why = f"it has version {version} of VMA, and luc reads version 1"
            raise InputError(why, file=str(self._path), hint="unpack it with vma extract")
        blobs = data[blobs_offset : blobs_offset + blobs_bytes]

        def blob(offset: int) -> bytes:
            # Unlike all other numbers, the size of a blob is little-endian.
            end = offset + 2 + int.from_bytes(blobs[offset : offset + 2], "little")
            if not offset or end > len(blobs):
                raise self._damaged(blobs_offset + offset, "a name or a file is outside the header")
            return blobs[offset + 2 : end]

        def name(offset: int) -> str:
            return blob(offset).rstrip(b"\0").decode(errors="replace")

        tables = (struct.unpack_from(">256I", data, offset) for offset in (_CONFIG_NAMES, _CONFIG_DATA))
        files = {name(key): blob(value) for key, value in zip(*tables, strict=True) if key and value}
        listed = enumerate(struct.iter_unpack(">I4xQ16x", data[_DEVICES:_TABLES_END]))
        devices = {id: Device(name(key), size) for id, (key, size) in listed if id and size}
        if len({device.name for device in devices.values()}) < len(devices):
            raise self._damaged(_DEVICES, "two devices have the same name")
        if sum(device.size_bytes for device in devices.values()) > DEVICES_BYTES_MAX:
            why = f"too large: its disks may have {DEVICES_BYTES_MAX >> 40} TiB together"
            raise InputError(why, file=str(self._path), hint="unpack it with vma extract")
        return Header(uuid, files, devices)

    def data(self, header: Header) -> Iterator[tuple[Device, int, memoryview]]:
        """Each run of stored blocks, with its offset in its device. Raises at the end if some are missing."""
        come = {id: _Clusters(device) for id, device in header.devices.items() if device.name != MEMORY}
        self._place = "in the header of the first extent"
        while head := self._read(_EXTENT_BYTES, may_end=True):
            clusters = self._clusters(head, header, come)
            for device, number, mask in clusters:
                if not mask:
                    continue
                self._place = f"in the data of {device.name} at its byte {number * _CLUSTER_BYTES:,}"
                data = memoryview(self._read(mask.bit_count() * _BLOCK_BYTES))
                for run in re.finditer("1+", f"{mask:016b}"[::-1]):
                    offset = number * _CLUSTER_BYTES + run.start() * _BLOCK_BYTES
                    size_bytes = len(run[0]) * _BLOCK_BYTES
                    yield device, offset, data[: max(0, min(size_bytes, device.size_bytes - offset))]
                    data = data[size_bytes:]
            if clusters:
                self._place = f"in the header of the extent after data of {clusters[-1][0].name}"
        self._place = "at its end"
        lacking = [
            f"{header.devices[id].name} lacks {each.missing:,} of {each.count:,} clusters, "
            f"the first at its byte {each.first_missing() * _CLUSTER_BYTES:,}"
            for id, each in come.items()
            if each.missing
        ]
        if lacking:
            raise self._damaged(self.position, "; ".join(lacking))

    def _clusters(
        self, head: bytes, header: Header, come: dict[int, _Clusters]
    ) -> list[tuple[Device, int, int]]:
        """Verify the header of an extent. Returns the device, number and mask of each cluster."""
        start = self.position - _EXTENT_BYTES
        magic, blocks, uuid, md5 = _EXTENT.unpack_from(head)
        if magic != b"VMAE":
            raise self._damaged(start, "no extent starts here")
        if _md5(head, 24) != md5:
            raise self._damaged(start, "the MD5 checksum differs")
        if uuid != header.uuid:
            raise self._damaged(start, "its UUID is that of another backup")
        clusters = []
        for mask, id, number in struct.iter_unpack(">HxBI", head[_EXTENT.size :]):
            if not id:
                continue
            if id not in header.devices:
                raise self._damaged(start, f"there is no device {id}")
            device = header.devices[id]
            if id in come and not come[id].add(number):
                raise self._damaged(start, f"cluster {number:,} of {device.name} is repeated or past its end")
            clusters.append((device, number, mask))
            blocks -= mask.bit_count()
        if blocks:
            raise self._damaged(start, "its count of blocks differs from its clusters")
        return clusters

    def _read(self, size_bytes: int, *, may_end: bool = False) -> bytes:
        try:
            data = self._stream.read(size_bytes)
        except EOFError as error:
            raise self._damaged(self.position, f"decompression failed: {error}") from None
        self.position += len(data)
        if len(data) < size_bytes and (data or not may_end):
            raise self._damaged(self.position, "the archive ends early")
        return data

    def _damaged(self, position: int, why: str) -> InputError:
        return InputError(
            f"damaged or truncated at byte {position:,} of the uncompressed archive, {self._place}: {why}",
            file=str(self._path),
            hint="compare its size or checksum with its source's, or make a new backup with vzdump",
        )

"""Compressed, in-use and crashed disk files are either read or refused with the reason."""

from __future__ import annotations

import bz2
import gzip
import io
import lzma
import struct
import subprocess
import uuid
import zipfile
from collections.abc import Callable
from pathlib import Path

import pytest
from disk_files import is_read, qemu_img

from lucos.common.errors import InputError
from lucos.images.formats import open_disks
from lucos.lab.processes import wait_until


def _zstd(data: bytes) -> bytes:
    """In two frames, as programs with several threads make them."""
    import zstandard

    half = len(data) // 2
    return b"".join(zstandard.compress(part) for part in (data[:half], data[half:]))


def _zip(data: bytes) -> bytes:
    packed = io.BytesIO()
    with zipfile.ZipFile(packed, "w", zipfile.ZIP_DEFLATED) as archive:
        archive.writestr("folder/disk.qcow2", data)
    return packed.getvalue()


PACKERS: dict[str, Callable[[bytes], bytes]] = {
    "gz": gzip.compress,
    "xz": lambda data: lzma.compress(data, preset=0),
    "bz2": bz2.compress,
    "zst": _zstd,
    "zip": _zip,
}


@pytest.mark.parametrize("packer", PACKERS)
def test_packed_files_are_unpacked(packer: str, raw: Path, tmp_path: Path) -> None:
    qemu_img("convert", "-f", "raw", "-O", "qcow2", raw, tmp_path / "disk.qcow2")
    packed = PACKERS[packer]((tmp_path / "disk.qcow2").read_bytes())
    path = tmp_path / f"disk.qcow2.{packer}"
    path.write_bytes(packed)
    assert is_read(path, raw)
    for damaged in (packed[: len(packed) * 2 // 3], packed[:6] + bytes(64) + packed[70:]):
        path.write_bytes(damaged)
        with pytest.raises(InputError, match="damaged or truncated"):
            open_disks(path)


def test_what_is_packed_without_end_is_refused(tmp_path: Path) -> None:
    data = bytes(1024)
    for _ in range(3):
        data = gzip.compress(data)
    (tmp_path / "disk.gz").write_bytes(data)
    with pytest.raises(InputError, match=r"disk\.gz, unpacked, unpacked: too many layers of compression"):
        open_disks(tmp_path / "disk.gz")


def test_a_dynamic_vhd_has_the_size_that_it_says(tmp_path: Path) -> None:
    """The size is not the larger one that the geometry implies. Differencing VHDs are refused."""
    raw, path = tmp_path / "disk.raw", tmp_path / "disk.vhd"
    raw.write_bytes(b"data" * 2**18)
    qemu_img("convert", "-f", "raw", "-O", "vpc", "-o", "force_size=on", raw, path)
    (disk,) = open_disks(path)
    assert disk.size_bytes == 2**20
    assert is_read(path, raw)
    data = bytearray(path.read_bytes())
    data[60:64] = (4).to_bytes(4, "big")
    path.write_bytes(data)
    with pytest.raises(InputError, match="differencing VHDs are not supported"):
        open_disks(path)


def _child_vdi(data: bytearray) -> None:
    data[0x1A8:0x1B8] = b"its parent's id."


def _child_vhdx(data: bytearray) -> None:
    """Set the parent flag, and add a parent locator to the file's metadata."""
    about = data.index(b"metadata")
    (listed,) = struct.unpack_from("<H", data, about + 10)
    (parameters,) = struct.unpack_from("<I", data, about + 48)
    data[about + parameters + 4] |= 2
    data[about + 10] = listed + 1
    locator = uuid.UUID("a8d35f2d-b30b-454d-abf7-d3d84834ab0c").bytes_le
    struct.pack_into("<16s3I", data, about + 32 * (listed + 1), locator, 2**16 + 4096, 20, 4)


@pytest.mark.parametrize(
    ("format", "change", "reason"),
    [
        ("vdi", _child_vdi, "differencing disks are not supported"),
        ("vhdx", _child_vhdx, "what changed since a checkpoint of Hyper-V"),
    ],
)
def test_what_needs_a_parent_is_no_whole_disk(
    format: str, change: Callable[[bytearray], None], reason: str, raw: Path, tmp_path: Path
) -> None:
    path = tmp_path / f"disk.{format}"
    qemu_img("convert", "-f", "raw", "-O", format, raw, path)
    data = bytearray(path.read_bytes())
    change(data)
    path.write_bytes(data)
    with pytest.raises(InputError, match=reason):
        open_disks(path)


def _crc32c(data: bytes) -> int:
    value = 0xFFFFFFFF
    for byte in data:
        value ^= byte
        for _ in range(8):
            value = value >> 1 ^ (0x82F63B78 if value & 1 else 0)
    return value ^ 0xFFFFFFFF


def _lose_power(path: Path) -> None:
    """Mark the file's log as not yet replayed."""
    data = bytearray(path.read_bytes())
    header = max(2**16, 2**17, key=lambda at: int.from_bytes(data[at + 8 : at + 16], "little"))
    (log,) = struct.unpack_from("<Q", data, header + 72)
    entry = data.index(b"loge", log)
    data[header + 48 : header + 64] = data[entry + 32 : entry + 48]
    data[header + 4 : header + 8] = bytes(4)
    struct.pack_into("<I", data, header + 4, _crc32c(data[header : header + 4096]))
    path.write_bytes(data)


def test_a_vhdx_with_a_log_is_refused_until_that_is_written_back(raw: Path, tmp_path: Path) -> None:
    path = tmp_path / "disk.vhdx"
    qemu_img("convert", "-f", "raw", "-O", "vhdx", raw, path)
    write = ["qemu-io", "-f", "vhdx", "-c", "write -P 7 20M 64k", "-c", "abort", path]
    subprocess.run(write, capture_output=True, check=False)
    _lose_power(path)
    with pytest.raises(InputError, match="has a log that is to be written back") as caught:
        open_disks(path)
    subprocess.run(caught.value.hint.removesuffix(" does that").split(), check=True, capture_output=True)
    (disk,) = open_disks(path)
    assert disk.format == "vhdx"


@pytest.mark.parametrize("format", ["raw", "qcow2"])
def test_the_disk_of_a_running_vm_is_in_use(format: str, raw: Path, tmp_path: Path) -> None:
    path, socket = tmp_path / "vm.img", tmp_path / "vm.sock"
    qemu_img("convert", "-f", "raw", "-O", format, raw, path)
    with subprocess.Popen(["qemu-nbd", "-t", "-x", "", "-k", socket, "-f", format, path]) as vm:
        try:
            wait_until(socket.exists, 10.0, "the disk being served")
            for claimed in ("", format):
                with pytest.raises(InputError, match="in use by another process"):
                    open_disks(path, claimed)
        finally:
            vm.kill()


def test_a_qcow2_that_a_crash_left_is_read(tmp_path: Path) -> None:
    """Its lazy reference counts are wrong, which only writers need."""
    path, raw = tmp_path / "vm.qcow2", tmp_path / "vm.raw"
    qemu_img("create", "-f", "qcow2", "-o", "lazy_refcounts=on", path, "64M")
    crash = ["qemu-io", "-f", "qcow2", "-c", "write -P 7 20M 640k", "-c", "flush", "-c", "abort", path]
    subprocess.run(crash, capture_output=True, check=False)
    qemu_img("convert", "-O", "raw", path, raw)
    assert is_read(path, raw)


def test_snapshots_in_a_file_are_told_of(raw: Path, tmp_path: Path) -> None:
    path = tmp_path / "vm.qcow2"
    qemu_img("convert", "-f", "raw", "-O", "qcow2", raw, path)
    qemu_img("snapshot", "-c", "before", path)
    (disk,) = open_disks(path)
    assert disk.snapshots == ("before",)
    assert is_read(path, raw)


@pytest.mark.parametrize(("field", "value"), [(8, 1), (10, 9)], ids=["password", "deflate64"])
def test_a_zip_that_python_cannot_read_is_refused(tmp_path: Path, field: int, value: int) -> None:
    packed = bytearray(_zip(bytes(512)))
    packed[packed.rindex(b"PK\1\2") + field] = value
    (tmp_path / "disk.zip").write_bytes(packed)
    with pytest.raises(InputError, match="password, or a compression"):
        open_disks(tmp_path / "disk.zip")

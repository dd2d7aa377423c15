"""A disk to write in any format, and what is read of disks as raw files again."""

from __future__ import annotations

import hashlib
import os
import subprocess
import tarfile
from pathlib import Path

from lucos.images.formats import reader

CHUNK_BYTES = 256 * 1024
DISK_BYTES = 64 * 1024 * 1024 + 512
"""Ends within a chunk, and within a cluster of any format."""
PARTS = ((0, 70_000), (5_000_000, 300_000), (DISK_BYTES - 100_000, 100_000))


def qemu_img(*arguments: object) -> str:
    done = subprocess.run(["qemu-img", *map(str, arguments)], check=True, capture_output=True, text=True)
    return done.stdout


def make_raw(path: Path) -> None:
    """A sparse disk whose data does not compress."""
    with path.open("wb") as file:
        for offset, size_bytes in PARTS:
            file.seek(offset)
            file.write(os.urandom(size_bytes))


def write_out(disk: reader.DiskFile, copy: Path) -> None:
    told: list[int] = []
    indexes = []
    with copy.open("wb") as file:
        for index, data in disk.chunks(CHUNK_BYTES, lambda _what, done, _total: told.append(done)):
            indexes.append(index)
            file.seek(index * CHUNK_BYTES)
            file.write(data)
        file.truncate(disk.size_bytes)
    assert indexes == sorted(set(indexes))
    assert told == sorted(told)
    assert told[-1] == disk.size_bytes


def is_read(path: Path, raw: Path) -> bool:
    """Whether the disk in a file is that of `raw`."""
    (disk,) = reader.open_disks(path)
    copy = path.with_name("copy")
    write_out(disk, copy)
    return "identical" in qemu_img("compare", "-f", "raw", "-F", "raw", raw, copy)


def ovf(*disks: str) -> bytes:
    """A description with the last of `disks` at the first place of the controller."""
    ids = range(len(disks))
    files = "".join(f'<File ovf:href="{name}" ovf:id="file{i}"/>' for i, name in enumerate(disks))
    described = "".join(f'<Disk ovf:capacity="1" ovf:diskId="disk{i}" ovf:fileRef="file{i}"/>' for i in ids)
    drives = "".join(
        f"<Item><rasd:AddressOnParent>{len(disks) - i}</rasd:AddressOnParent>"
        f"<rasd:HostResource>ovf:/disk/disk{i}</rasd:HostResource>"
        f"<rasd:InstanceID>{i + 10}</rasd:InstanceID><rasd:Parent>3</rasd:Parent>"
        "<rasd:ResourceType>17</rasd:ResourceType></Item>"
        for i in ids
    )
    return f"""<?xml version="1.0"?>
<Envelope xmlns="http://schemas.dmtf.org/ovf/envelope/1" xmlns:ovf="http://schemas.dmtf.org/ovf/envelope/1"
 xmlns:rasd="http://schemas.dmtf.org/wbem/wscim/1/cim-schema/2/CIM_ResourceAllocationSettingData">
<References>{files}</References><DiskSection><Info/>{described}</DiskSection>
<VirtualSystem ovf:id="vm"><VirtualHardwareSection><Info/>
<Item><rasd:InstanceID>3</rasd:InstanceID><rasd:ResourceType>6</rasd:ResourceType></Item>{drives}
</VirtualHardwareSection></VirtualSystem></Envelope>""".encode()


def ova_of(path: Path, files: dict[str, bytes], algorithm: str = "") -> Path:
    """An archive of `files`, with a manifest if there is an algorithm for it."""
    if algorithm:
        sums = (f"{algorithm}({n})= {hashlib.new(algorithm, data).hexdigest()}" for n, data in files.items())
        files = {**files, "vm.mf": "\n".join(sums).encode()}
    with tarfile.open(path, "w", format=tarfile.USTAR_FORMAT) as archive:
        for name, data in files.items():
            source = path.with_name("member")
            source.write_bytes(data)
            archive.add(source, name)
            source.unlink()
    return path

"""Disk files made by qemu-img are read whole, and what is written is the same disk to qemu-img."""

from __future__ import annotations

import json
import os
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest
from disk_files import CHUNK_BYTES, PARTS, ova_of, ovf, qemu_img, write_out

from lucos.common.errors import AlreadyExists, InputError, OperationFailed, Refused
from lucos.images.formats import export_disk, export_to_pipe, open_disks, reader
from lucos.images.formats.qemu import FORMATS


def no_progress(_what: str, _done: int, _total: int) -> None: ...


class RawFile:
    """A raw file as something to export."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.size_bytes = path.stat().st_size

    def extents(self) -> Iterator[tuple[int, int]]:
        yield from PARTS

    def read_into(self, offset: int, buffer: memoryview) -> None:
        with self.path.open("rb") as file:
            file.seek(offset)
            assert file.readinto(buffer) == len(buffer)


def read_out(path: Path, copy: Path, format: str = "") -> None:
    """Write the chunks of the only disk in `path` to a raw file."""
    (disk,) = open_disks(path, format)
    write_out(disk, copy)


VARIANTS = {
    "qcow2": ("-O", "qcow2"),
    "qcow2 compressed": ("-O", "qcow2", "-c"),
    "qcow2 zstd": ("-O", "qcow2", "-c", "-o", "compression_type=zstd"),
    "vmdk": ("-O", "vmdk"),
    "vmdk compressed": ("-O", "vmdk", "-o", "subformat=streamOptimized"),
    "vmdk in two files": ("-O", "vmdk", "-o", "subformat=monolithicFlat"),
    "vdi": ("-O", "vdi"),
    "vhdx": ("-O", "vhdx"),
    "raw": ("-O", "raw"),
}


@pytest.mark.parametrize("variant", VARIANTS)
def test_every_format_is_read_whole(
    variant: str, raw: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(reader, "WINDOW_BYTES", 16 * 1024 * 1024)
    path = tmp_path / f"disk.{VARIANTS[variant][1]}"
    qemu_img("convert", "-f", "raw", *VARIANTS[variant], raw, path)
    read_out(path, tmp_path / "copy")
    # Some formats round the size up; the rest is zeros.
    assert "identical" in qemu_img("compare", "-f", "raw", "-F", "raw", raw, tmp_path / "copy")
    assert (tmp_path / "copy").stat().st_blocks * 512 < 4 * 1024 * 1024
    assert not list(tmp_path.glob("*luc-import*"))


@pytest.mark.parametrize("format", FORMATS)
def test_every_format_is_written_whole(format: str, raw: Path, tmp_path: Path) -> None:
    target = tmp_path / f"disk.{format}"
    told: list[str] = []
    export_disk(RawFile(raw), target, progress=lambda what, _done, _total: told.append(what))
    assert "identical" in qemu_img("compare", "-f", "raw", "-F", format, raw, target)
    assert json.loads(qemu_img("info", "--output=json", target))["format"] == format
    assert set(told) == ({"reading"} if format == "raw" else {"reading", "writing"})
    assert os.listdir(tmp_path) == [target.name]
    assert target.stat().st_mode & 0o777 == 0o644
    if format == "vmdk":  # what ESXi takes
        header = target.read_bytes()[:4096]
        assert header[4] == 3
        assert b'createType="streamOptimized"' in header
        assert b'ddb.adapterType = "lsilogic"' in header
    if format in ("raw", "qcow2"):
        assert target.stat().st_blocks * 512 < 4 * 1024 * 1024


def test_a_file_is_replaced_by_force_only(raw: Path, tmp_path: Path) -> None:
    target = tmp_path / "disk.img"
    target.write_text("mine")
    with pytest.raises(AlreadyExists) as caught:
        export_disk(RawFile(raw), target, progress=no_progress)
    assert "--force" in caught.value.hint
    assert target.read_text() == "mine"

    class Broken(RawFile):
        def read_into(self, offset: int, buffer: memoryview) -> None:
            raise OperationFailed("a chunk is lost")

    with pytest.raises(OperationFailed, match="lost"):
        export_disk(Broken(raw), target, force=True, progress=no_progress)
    assert target.read_text() == "mine"
    export_disk(RawFile(raw), target, force=True, progress=no_progress)
    assert _reads_the_same(target, raw)
    with pytest.raises(InputError, match=r"ending of disk\.iso says no format"):
        export_disk(RawFile(raw), tmp_path / "disk.iso", progress=no_progress)
    with pytest.raises(OperationFailed, match="No such file"):
        export_disk(RawFile(raw), tmp_path / "nowhere" / "disk.raw", progress=no_progress)
    assert os.listdir(tmp_path) == ["disk.img"]


def test_a_file_that_came_meanwhile_stays(raw: Path, tmp_path: Path) -> None:
    target = tmp_path / "disk.raw"

    class Slow(RawFile):
        def read_into(self, offset: int, buffer: memoryview) -> None:
            target.write_text("mine")

    with pytest.raises(AlreadyExists):
        export_disk(Slow(raw), target, progress=no_progress)
    assert target.read_text() == "mine"
    assert os.listdir(tmp_path) == ["disk.raw"]


# --- What is refused ------------------------------------------------------------------------------------


@pytest.mark.parametrize("variant", [name for name in VARIANTS if name != "vmdk in two files"])
@pytest.mark.parametrize("kept", [0.3, 0.7, 0.999])
def test_truncated_files_are_refused(variant: str, kept: float, raw: Path, tmp_path: Path) -> None:
    path = tmp_path / f"disk.{VARIANTS[variant][1]}"
    qemu_img("convert", "-f", "raw", *VARIANTS[variant], raw, path)
    os.truncate(path, int(path.stat().st_size * kept) | 1)
    if kept == 0.999 and _reads_the_same(path, raw):
        return  # what is missing is behind the disk's last byte
    with pytest.raises(InputError, match="truncated") as caught:
        read_out(path, tmp_path / "copy")
    assert str(path) in caught.value.message


def _reads_the_same(path: Path, raw: Path) -> bool:
    compared = subprocess.run(["qemu-img", "compare", path, raw], check=False, capture_output=True)
    return compared.returncode == 0


def test_a_truncated_flat_vmdk_is_refused(raw: Path, tmp_path: Path) -> None:
    qemu_img("convert", "-O", "vmdk", "-o", "subformat=monolithicFlat", raw, tmp_path / "disk.vmdk")
    os.truncate(tmp_path / "disk-flat.vmdk", 5_100_000)
    with pytest.raises(InputError, match=r"disk-flat\.vmdk: damaged or truncated"):
        open_disks(tmp_path / "disk.vmdk")


def test_a_truncated_flat_vmdk_of_esxi_is_refused(tmp_path: Path) -> None:
    (tmp_path / "disk-flat.vmdk").write_bytes(bytes(1024 * 1024))
    (tmp_path / "disk.vmdk").write_text(
        "# Disk DescriptorFile\nversion=1\nCID=12345678\nparentCID=ffffffff\n"
        'createType="vmfs"\n# Extent description\nRW 4096 VMFS "disk-flat.vmdk"\n'
    )
    with pytest.raises(InputError, match=r"disk-flat\.vmdk: damaged or truncated: 1048576 of 2097152 bytes"):
        open_disks(tmp_path / "disk.vmdk")


def test_the_footer_of_a_fixed_vhd_is_no_data(tmp_path: Path) -> None:
    data = os.urandom(CHUNK_BYTES)
    (tmp_path / "disk.raw").write_bytes(data + bytes(3 * CHUNK_BYTES))
    path = tmp_path / "disk.vhd"
    qemu_img(
        *("convert", "-f", "raw", "-O", "vpc", "-o", "subformat=fixed,force_size=on"),
        *(tmp_path / "disk.raw", path),
    )
    (disk,) = open_disks(path)
    assert (disk.format, disk.size_bytes) == ("vhd", 4 * CHUNK_BYTES)
    assert [(at, chunk) for at, chunk in disk.chunks(CHUNK_BYTES, no_progress) if any(chunk)] == [(0, data)]
    whole = path.read_bytes()
    path.write_bytes(whole[:CHUNK_BYTES] + whole[-512:])
    with pytest.raises(InputError, match="truncated"):
        open_disks(path)
    path.write_bytes(whole[:-512])
    with pytest.raises(InputError, match="no vhd file"):
        open_disks(path)


@pytest.fixture
def device(tmp_path: Path) -> Iterator[Path]:
    """A block device of 16 MiB."""
    (tmp_path / "medium").write_bytes(bytes(16 * 1024 * 1024))
    if os.geteuid():
        pytest.skip("only root has block devices made")
    made = subprocess.run(
        ["losetup", "--find", "--show", tmp_path / "medium"], capture_output=True, text=True, check=False
    )
    if made.returncode:
        pytest.skip("this machine makes no loop devices")
    yield Path(made.stdout.strip())
    subprocess.run(["losetup", "--detach", made.stdout.strip()], check=True)


@pytest.mark.parametrize("format", ["raw", "qcow2"])
def test_a_block_device_is_a_disk(format: str, device: Path, tmp_path: Path) -> None:
    source = tmp_path / "source"
    source.write_bytes(os.urandom(CHUNK_BYTES) + bytes(15 * 1024 * 1024))
    copied = tmp_path / "copied"
    qemu_img("convert", "-f", "raw", "-O", format, source, copied)
    with device.open("r+b") as opened:
        opened.write(copied.read_bytes())
    for claimed in ("", format):
        read_out(device, tmp_path / "copy", claimed)
        assert _reads_the_same(tmp_path / "copy", source)


def test_a_device_gets_the_disk_and_nothing_stays_of_the_old_one(device: Path, tmp_path: Path) -> None:
    class Small(RawFile):
        def extents(self) -> Iterator[tuple[int, int]]:
            yield from ((0, CHUNK_BYTES), (5 * CHUNK_BYTES, CHUNK_BYTES))

    source, link = tmp_path / "source", tmp_path / "web"
    data, old = os.urandom(CHUNK_BYTES), b"old" * 2**20
    source.write_bytes(data + bytes(4 * CHUNK_BYTES) + data + bytes(CHUNK_BYTES + 512))
    device.write_bytes(old)
    link.symlink_to(device)
    with pytest.raises(AlreadyExists):
        export_disk(Small(source), link, progress=no_progress)
    with pytest.raises(InputError, match="gets the disk as it is"):
        export_disk(Small(source), link, "qcow2", force=True, progress=no_progress)
    export_disk(Small(source), link, force=True, progress=no_progress)
    with device.open("rb") as file:
        assert file.read(source.stat().st_size) == source.read_bytes()
        file.seek(len(old) - 3)
        assert file.read(3) == b"old"
    os.truncate(source, 17 * 2**20)
    with pytest.raises(InputError, match=r"too small: 16,777,216 of 17,825,792 bytes"):
        export_disk(Small(source), device, force=True, progress=no_progress)
    held = os.open(device, os.O_RDONLY | os.O_EXCL)  # as a mount holds it
    try:
        with pytest.raises(Refused, match="is in use"):
            export_disk(Small(source), device, force=True, progress=no_progress)
    finally:
        os.close(held)


@pytest.mark.parametrize("format", ["", "qcow2"])
def test_a_pipe_gets_the_whole_disk(format: str, raw: Path, tmp_path: Path) -> None:
    with (tmp_path / "copy").open("wb") as pipe:
        export_to_pipe(RawFile(raw), pipe, format, progress=no_progress)
    assert "identical" in qemu_img("compare", "-f", "raw", "-F", format or "raw", raw, tmp_path / "copy")


def test_a_link_leads_to_the_exported_file(raw: Path, tmp_path: Path) -> None:
    (tmp_path / "large").mkdir()
    link, target = tmp_path / "disk.raw", tmp_path / "large" / "disk"
    target.write_text("old")
    link.symlink_to(target)
    export_disk(RawFile(raw), link, force=True, progress=no_progress)
    assert link.is_symlink()
    assert _reads_the_same(target, raw)


def _secret(folder: Path) -> Path:
    path = folder / "secret"
    path.write_bytes(b"x" * 1024 * 1024)
    return path


def _with_backing(path: Path, secret: Path) -> None:
    qemu_img("create", "-f", "qcow2", "-b", secret, "-F", "raw", path)


def _with_data_file(path: Path, secret: Path) -> None:
    qemu_img("create", "-f", "qcow2", "-o", f"data_file={path}.data", path, "1M")
    qemu_img("amend", "-f", "qcow2", "-o", f"data_file={secret}", path)


def _with_extent(path: Path, secret: Path) -> None:
    size = secret.stat().st_size // 512
    path.write_text(
        "# Disk DescriptorFile\nversion=1\nCID=12345678\nparentCID=ffffffff\n"
        f'createType="monolithicFlat"\n\nRW {size} FLAT "{secret}" 0\n'
    )


@pytest.mark.parametrize("make", [_with_backing, _with_data_file, _with_extent])
def test_other_files_of_the_host_are_never_read(make, tmp_path: Path) -> None:  # type: ignore[no-untyped-def]
    secret = _secret(tmp_path)
    path = tmp_path / "disk"
    make(path, secret)
    with pytest.raises(InputError, match=r"it needs the file .*secret, which is not read"):
        open_disks(path)
    ova = ova_of(tmp_path / "vm.ova", {"vm.ovf": ovf("disk"), "disk": path.read_bytes()})
    with pytest.raises(InputError, match="which is not read"):
        open_disks(ova)


def test_what_is_no_disk_is_told_apart(raw: Path, tmp_path: Path) -> None:
    def refused(name: str, data: bytes) -> InputError:
        path = tmp_path / name
        path.write_bytes(data)
        with pytest.raises(InputError) as caught:
            open_disks(path)
        assert caught.value.message.startswith(f"{path}: ")
        return caught.value

    assert "no qcow2 file" in refused("fake.qcow2", b"a" * 1024).message
    assert "no ova file" in refused("fake.ova", b"a" * 1024).message
    assert "it describes a VM" in refused("vm.ovf", ovf("disk.vmdk")).message
    assert "not whole sectors" in refused("notes.img", b"not a disk").message
    assert "not whole sectors" in refused("empty.img", b"").message
    assert "damaged or truncated" in refused("disk.raw.xz", b"\xfd7zXZ\x00" + bytes(506)).message
    with pytest.raises(InputError, match="No such file"):
        open_disks(tmp_path / "none.img")
    with pytest.raises(InputError, match="Is a directory"):
        open_disks(tmp_path)
    read_out(tmp_path / "fake.qcow2", tmp_path / "copy", format="raw")
    assert (tmp_path / "copy").read_bytes() == b"a" * 1024
    with pytest.raises(InputError, match="not in qcow2 format"):
        open_disks(raw, "qcow2")
    qemu_img("convert", "-O", "qed", raw, tmp_path / "disk.qed")
    with pytest.raises(InputError, match="its format is qed"):
        open_disks(tmp_path / "disk.qed")


def test_a_file_that_shrinks_while_it_is_read_is_refused(tmp_path: Path) -> None:
    path = tmp_path / "disk.raw"
    path.write_bytes(b"a" * 2 * CHUNK_BYTES)
    (disk,) = open_disks(path)
    chunks = disk.chunks(CHUNK_BYTES, no_progress)
    assert next(chunks) == (0, b"a" * CHUNK_BYTES)
    os.truncate(path, CHUNK_BYTES + 512)
    with pytest.raises(InputError, match="shorter while it was read"):
        next(chunks)


def test_encrypted_disks_are_refused(raw: Path, tmp_path: Path) -> None:
    path = tmp_path / "disk"
    qemu_img("convert", "-O", "qcow2", raw, path)
    with path.open("r+b") as file:
        file.seek(32)  # the header's encryption method
        file.write((1).to_bytes(4, "big"))
    with pytest.raises(InputError, match="encrypted"):
        open_disks(path)


def test_names_are_never_addresses(raw: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    qemu_img("convert", "-O", "qcow2", raw, tmp_path / "nbd:localhost:1")
    read_out(Path("nbd:localhost:1"), tmp_path / "copy")
    assert _reads_the_same(tmp_path / "copy", raw)


# --- OVA ------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "parts", [b'RW 128 FLAT "disk-f1.vmdk" 0\n' * 1001, b"# " + bytes(2**20) + b"\n"], ids=["files", "text"]
)
def test_a_vmdk_has_a_limit_of_files(parts: bytes, tmp_path: Path) -> None:
    (tmp_path / "disk.vmdk").write_bytes(b"# Disk DescriptorFile\nversion=1\n" + parts)
    with pytest.raises(InputError, match=r"too large: a vmdk may have 1,000 files"):
        open_disks(tmp_path / "disk.vmdk")

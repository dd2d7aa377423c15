"""OVA files, as other programs export VMs: their disks in order, or what is wrong with them."""

from __future__ import annotations

import gzip
import hashlib
import os
import subprocess
from pathlib import Path

import pytest
from disk_files import is_read, ova_of, ovf, qemu_img, write_out

from lucos.common.errors import InputError, LucError
from lucos.images.formats import open_disks


@pytest.fixture
def ova_files(raw: Path, tmp_path: Path) -> dict[str, bytes]:
    """The files of a VM with two disks; it boots from the second file."""
    files = {"vm.ovf": ovf("data.vmdk", "system.vmdk")}
    with (tmp_path / "data.raw").open("wb") as file:
        file.write(os.urandom(1024 * 1024))
    for name, source in (("data.vmdk", tmp_path / "data.raw"), ("system.vmdk", raw)):
        packed = tmp_path / "packed"
        qemu_img("convert", "-f", "raw", "-O", "vmdk", "-o", "subformat=streamOptimized", source, packed)
        files[name] = packed.read_bytes()
        packed.unlink()
    return files


@pytest.mark.parametrize("algorithm", ["", "SHA1", "SHA256"])
def test_an_ova_gives_its_disks_in_order(
    algorithm: str, ova_files: dict[str, bytes], raw: Path, tmp_path: Path
) -> None:
    system, data = open_disks(ova_of(tmp_path / "vm.ova", ova_files, algorithm))
    for disk, source in ((system, raw), (data, tmp_path / "data.raw")):
        write_out(disk, tmp_path / "copy")
        assert "identical" in qemu_img("compare", "-f", "raw", "-F", "raw", source, tmp_path / "copy")


def test_a_manifest_by_openssl_3_is_verified(ova_files: dict[str, bytes], tmp_path: Path) -> None:
    manifest = {"vm.mf": b"SHA2-256(vm.ovf)= " + b"0" * 64}
    with pytest.raises(InputError, match="manifest"):
        open_disks(ova_of(tmp_path / "vm.ova", ova_files | manifest))


def test_names_in_an_ova_are_meant_from_where_its_description_is(
    ova_files: dict[str, bytes], raw: Path, tmp_path: Path
) -> None:
    system = raw.read_bytes()
    files = {"./vm 1/vm.ovf": ovf("./a%20disk.raw"), "./vm 1/a disk.raw": system}
    sums = f"SHA256(./a disk.raw)= {hashlib.sha256(system).hexdigest()}"
    (disk,) = open_disks(ova_of(tmp_path / "vm.ova", {**files, "./vm 1/vm.mf": sums.encode()}))
    write_out(disk, tmp_path / "copy")
    assert (tmp_path / "copy").read_bytes() == system


def test_disks_in_an_ova_are_unpacked(ova_files: dict[str, bytes], raw: Path, tmp_path: Path) -> None:
    """Whether its description says so or not; also when the whole archive is packed."""
    packed = gzip.compress(ova_files["system.vmdk"])
    said = ovf("system.vmdk").replace(b"<File ", b'<File ovf:compression="gzip" ')
    for description in (said, ovf("system.vmdk")):
        path = ova_of(tmp_path / "vm.ova", {"vm.ovf": description, "system.vmdk": packed}, "SHA256")
        assert is_read(path, raw)
    (tmp_path / "vm.ova.gz").write_bytes(gzip.compress(path.read_bytes()))
    assert is_read(tmp_path / "vm.ova.gz", raw)
    ova_of(path, {"vm.ovf": said, "system.vmdk": packed[:-1000]})
    with pytest.raises(InputError, match=r"vm\.ova, its disk system\.vmdk: damaged or truncated"):
        open_disks(path)
    pieces = said.replace(b"compression", b"chunkSize")
    with pytest.raises(InputError, match=r"its disk system\.vmdk is in pieces"):
        open_disks(ova_of(path, {"vm.ovf": pieces, "system.vmdk.000000000": packed}))


def test_ovirt_names_disks_in_its_own_way(ova_files: dict[str, bytes], raw: Path, tmp_path: Path) -> None:
    """With folders, sections that are called the same, and a mark at the disk to boot from."""
    files, disks, drives = (
        "".join(form.format(number, boot) for number, boot in ((1, "false"), (2, "true")))
        for form in (
            '<File o:href="group/disk{0}" o:id="disk{0}"/>',
            '<Disk o:diskId="disk{0}" o:fileRef="group/disk{0}" o:boot="{1}"/>',
            "<Item><ResourceType>17</ResourceType><HostResource>group/disk{0}</HostResource></Item>",
        )
    )
    section = '<Section x:type="ovf:{}Section_Type">{}</Section>'
    hardware = section.format("VirtualHardware", drives)
    description = (
        f'<o:Envelope xmlns:o="ovf" xmlns:x="xsi"><References>{files}</References>'
        f"{section.format('Disk', disks)}<Content>{hardware}</Content></o:Envelope>"
    )
    members = {"group/disk1": ova_files["data.vmdk"], "group/disk2": ova_files["system.vmdk"]}
    for text in (description, description.replace("17<", "0<")):  # or no drives at all
        found = open_disks(ova_of(tmp_path / "vm.ova", {"vm.ovf": text.encode(), **members}))
        assert sorted(disk.size_bytes for disk in found) == [2**20, raw.stat().st_size]
    system, _ = open_disks(ova_of(tmp_path / "vm.ova", {"vm.ovf": description.encode(), **members}))
    assert system.size_bytes == raw.stat().st_size


def test_an_archive_with_nothing_but_a_disk_is_that_disk(raw: Path, tmp_path: Path) -> None:
    """As clouds exchange them, with its holes or without."""
    (tmp_path / "disk.raw").symlink_to(raw)
    for options in ("-h", "-hS", "-hSJ"):
        subprocess.run(["tar", options, "-cf", "disk.tar", "disk.raw"], cwd=tmp_path, check=True)
        assert is_read(tmp_path / "disk.tar", raw)


def test_a_damaged_ova_is_refused(ova_files: dict[str, bytes], tmp_path: Path) -> None:
    def refused(path: Path) -> str:
        with pytest.raises(LucError) as caught:
            open_disks(path)
        assert isinstance(caught.value, InputError)
        return caught.value.message

    path = ova_of(tmp_path / "vm.ova", ova_files, "SHA256")
    data = bytearray(path.read_bytes())
    data[data.index(b"KDMV") + 100_000] ^= 1
    path.write_bytes(data)
    assert "data.vmdk in it differs from its SHA256 checksum" in refused(path)
    path.write_bytes(data[: len(data) // 2])
    assert "truncated" in refused(path)
    assert "not whole sectors" in refused(ova_of(tmp_path / "vm.ova", {"a": b"a"}))
    assert "2 files and no OVF description: no OVA" in refused(
        ova_of(tmp_path / "vm.ova", {"a": b"a", "b": b""})
    )
    assert "system.vmdk is missing" in refused(ova_of(tmp_path / "vm.ova", {"vm.ovf": ova_files["vm.ovf"]}))
    assert "no XML" in refused(ova_of(tmp_path / "vm.ova", {"vm.ovf": b"<Envelope>"}))
    assert "entities" in refused(ova_of(tmp_path / "vm.ova", {"vm.ovf": b"<!DOCTYPE lolz []><a/>"}))
    assert "no disk" in refused(ova_of(tmp_path / "vm.ova", {"vm.ovf": b"<Envelope/>"}))
    assert "vm.ovf in it is too large: it may have 16 MiB" in refused(
        ova_of(tmp_path / "vm.ova", {"vm.ovf": b"<!--" + bytes(2**24)})
    )
    assert "an OVA may have 1,000 files" in refused(
        ova_of(tmp_path / "vm.ova", {f"{n}": b"" for n in range(1001)})
    )
    assert "a VM may have 256 disks" in refused(
        ova_of(tmp_path / "vm.ova", {"vm.ovf": ovf(*["system.vmdk"] * 257)})
    )


def test_a_file_that_a_manifest_names_often_is_read_once(ova_files: dict[str, bytes], tmp_path: Path) -> None:
    line = f"SHA256(system.vmdk)= {hashlib.sha256(ova_files['system.vmdk']).hexdigest()}\n".encode()
    path = ova_of(tmp_path / "vm.ova", {**ova_files, "vm.mf": line * 5_000})
    told: list[int] = []
    open_disks(path, progress=lambda _what, done, _total: told.append(done))
    assert told[-1] == len(ova_files["system.vmdk"])

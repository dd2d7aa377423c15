"""No file passes for a raw disk just because it is unknown."""

from __future__ import annotations

import gzip
import random
import subprocess
import zipfile
from pathlib import Path

import pytest
from disk_files import ova_of, ovf

import lucos
from lucos.common.errors import InputError
from lucos.images.formats import open_disks
from lucos.images.formats.signatures import FOREIGN
from lucos.importers.reader import read_machine

NOISE = random.Random(0).randbytes(8192)


def ways_in(folder: Path, name: str, data: bytes) -> list[Path]:
    """The file itself, compressed, and in archives."""
    (folder / name).write_bytes(data)
    (folder / f"{name}.gz").write_bytes(gzip.compress(data))
    with zipfile.ZipFile(folder / "one.zip", "w") as archive:
        archive.writestr(name, data)
    ova = ova_of(folder / "vm.ova", {"vm.ovf": ovf(name), name: data})
    return [folder / name, folder / f"{name}.gz", folder / "one.zip", ova]


@pytest.mark.parametrize(
    ("name", "data", "said"),
    [
        ("disk.img", b"7z\xbc\xaf\x27\x1c" + NOISE[6:], "a 7z archive"),
        ("disk.img", b"<!DOCTYPE html><title>404</title>".ljust(512), "a web page"),
        ("disk.raw", b"INFO: starting\r\n" * 32, "it is text"),
        ("SHA256SUMS", b"ab" * 32 + b"  disk.raw\n", "a list of checksums"),
        ("job.vbk", NOISE, "a backup of Veeam"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_other_files_are_refused_on_each_way(name: str, data: bytes, said: str, tmp_path: Path) -> None:
    for path in ways_in(tmp_path, name, data):
        with pytest.raises(InputError, match=said) as caught:
            open_disks(path)
        assert caught.value.hint


@pytest.mark.parametrize(
    ("name", "files"),
    [
        ("vzdump-lxc-201.tar", ["a", "b"]),
        ("backup.tar", ["a", "etc/vzdump/pct.conf"]),
        ("backup.tar", ["./etc/vzdump/pct.conf"]),
    ],
)
def test_a_container_is_named_as_such(name: str, files: list[str], tmp_path: Path) -> None:
    plain, packed = ova_of(tmp_path / name, dict.fromkeys(files, b"text\n")), tmp_path / f"{name}.gz"
    packed.write_bytes(gzip.compress(plain.read_bytes()))
    late = ova_of(tmp_path / "late.tar", {"a": NOISE, "./etc/vzdump/pct.conf": b"arch: amd64\n"})
    for path in (plain, packed, late):
        for read in (open_disks, read_machine):
            with pytest.raises(InputError, match="Proxmox VE container") as caught:
                read(path)
            assert "containers cannot be imported" in caught.value.in_full


@pytest.mark.parametrize("data", [b"text\n", gzip.compress(b"text\n")], ids=["text", "packed"])
def test_no_hint_leads_to_importing_a_tar_as_a_disk(data: bytes, tmp_path: Path) -> None:
    with pytest.raises(InputError) as caught:
        open_disks(ova_of(tmp_path / "files.tar", {"notes": data}))
    assert "--format raw" not in caught.value.in_full


@pytest.mark.parametrize("data", [NOISE, bytes(2**20) + NOISE], ids=["encrypted", "late"])
def test_a_raw_disk_without_a_signature_is_read_with_a_warning(data: bytes, tmp_path: Path) -> None:
    for path in ways_in(tmp_path, "mystery", data):
        (disk,) = open_disks(path)
        assert disk.warning.startswith("mystery has no partition table")
        assert [*disk.chunks(2**20, lambda *_: None)][-1][1] == NOISE


def test_raw_disks_pass_by_evidence_name_or_option(tmp_path: Path) -> None:
    for name, data in (("data.img", NOISE), ("blank", bytes(8192)), ("mbr", bytes(510) + b"\x55\xaa")):
        for path in ways_in(tmp_path, name, data):
            assert [(it.size_bytes, it.warning) for it in open_disks(path)] == [(len(data), "")]
    path = tmp_path / "volume"
    for program in ("/sbin/mkfs.ext4", "/sbin/mkswap"):
        path.write_bytes(bytes(2**20))
        subprocess.run([program, path], check=True, capture_output=True)
        assert not open_disks(path)[0].warning
    path.write_bytes(NOISE)
    assert not open_disks(path, expect_raw=True)[0].warning
    path.write_bytes(b"QEVM" + NOISE[4:])
    assert open_disks(path, "raw")
    with pytest.raises(InputError, match="saved by QEMU"):
        open_disks(path, expect_raw=True)


def test_the_web_ui_refuses_the_same_kinds() -> None:
    script = (Path(lucos.__file__).parent / "web/static/tools/images/disk-file.js").read_text()
    rows = script.encode().decode("unicode_escape")
    for kind in FOREIGN:
        for magic in kind.magics:
            assert f'["{kind.what}", {kind.offset}, "{magic.decode("latin-1")}"]' in rows

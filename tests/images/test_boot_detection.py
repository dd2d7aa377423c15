"""What an import finds in disks and CDs that sfdisk and xorriso wrote, and how CDs are served."""

from __future__ import annotations

import os
import subprocess
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from lucos.common.errors import InputError, Refused
from lucos.disks.guest.cds import Cds
from lucos.disks.nbd import protocol as wire
from lucos.disks.nbd.server import NbdServer
from lucos.images.formats.reader import DiskFile
from lucos.storage.library import Library
from support.images.nbd_client import Client

BIOS, UEFI, CD = {"firmware": "bios"}, {"firmware": "uefi"}, {"cd": "yes", "machine": "q35"}
EITHER = {"firmware": "bios", "boots_by": "both"}
WINDOWS = {"os": "windows", "disk_bus": "sata", "card_model": "e1000e", "clock": "local"}
BOTH = "-b boot -no-emul-boot -eltorito-alt-boot -e boot -no-emul-boot"


@pytest.fixture
def images(tmp_path: Path) -> Iterator[Library]:
    with closing(Library(tmp_path / "state")) as library:
        yield library


def imported(images: Library, file: Path) -> dict[str, str]:
    images.put(file.name, DiskFile(file, "raw", file.stat().st_size), note="", about={})
    return images.catalogue.get(file.name).about


def disk(folder: Path, code: bytes, label: str, *parts: str) -> Path:
    file = folder / "disk"
    file.write_bytes(bytes(1 << 20))
    script = "\n".join((f"label: {label}", *(f"size=64, {part}" for part in parts), ""))
    quietly = ("-q", "--no-reread", "--no-tell-kernel")
    subprocess.run(["/sbin/sfdisk", *quietly, file], input=script.encode(), check=True)
    with file.open("r+b") as opened:
        opened.write(code)
    return file


def iso(folder: Path, options: str = "") -> Path:
    (folder / "boot").write_bytes(bytes(2048))
    subprocess.run(["xorrisofs", "-quiet", "-o", "iso", *options.split(), "boot"], cwd=folder, check=True)
    return folder / "iso"


@pytest.mark.parametrize(
    ("code", "layout", "expected"),
    [
        (b"", ("dos", "type=83"), {}),
        (b"\xeb", ("dos", "type=83"), BIOS),
        (b"", ("dos", "type=ef"), UEFI),
        (b"\xeb", ("dos", "type=7, bootable"), BIOS | WINDOWS),
        (b"\xeb", ("gpt", "type=uefi"), UEFI),
        (b"\xeb", ("gpt", "type=uefi", 'type="BIOS boot"'), EITHER),
        (b"", ("gpt", "type=uefi", 'type="BIOS boot"'), UEFI),
        (b"\xeb", ("gpt", "type=uefi", "attrs=LegacyBIOSBootable"), EITHER),
        (b"\xeb", ("gpt", "type=uefi", 'type="Microsoft reserved"'), UEFI | WINDOWS),
    ],
)
def test_disks(images: Library, tmp_path: Path, code: bytes, layout: tuple[str], expected: object) -> None:
    assert imported(images, disk(tmp_path, code, *layout)) == expected


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ("", CD),
        (BOTH, CD | EITHER),
        ("-e boot -no-emul-boot", CD | UEFI),
        (f"{BOTH} -publisher MICROSOFT", CD | EITHER | WINDOWS | {"firmware": "secure-boot", "tpm": "true"}),
    ],
)
def test_cds(images: Library, tmp_path: Path, options: str, expected: object) -> None:
    assert imported(images, iso(tmp_path, options)) == expected


def test_an_iso_file_of_another_size(images: Library, tmp_path: Path) -> None:
    (tmp_path / "large").write_bytes(bytes(2 << 20))
    file = iso(tmp_path, "large")
    os.truncate(file, 1 << 20)
    with pytest.raises(InputError, match="cut short"):
        imported(images, file)
    os.truncate(file, 16 << 20)
    assert imported(images, file) == {}


def test_versions_of_an_image_have_one_firmware(images: Library, tmp_path: Path) -> None:
    imported(images, disk(tmp_path, b"\xeb", "dos", "type=83"))
    with pytest.raises(Refused, match="is a disk for bios, and this is a disk for uefi"):
        imported(images, disk(tmp_path, b"", "gpt", "type=uefi"))


def test_only_cds_are_served_by_name(images: Library, tmp_path: Path) -> None:
    imported(images, iso(tmp_path, "-e boot -no-emul-boot"))
    imported(images, disk(tmp_path, b"\xeb", "dos", "type=83"))
    cds, socket = Cds(tmp_path / "cds", images.blobs), f"{tmp_path}/s"
    assert [cds.version(image) for image in ("iso", "disk", "gone")] == ["iso@1", "", ""]
    assert images.catalogue.get(cds.empty_disk("iso")).about == UEFI | {"machine": "q35", "of": "empty"}
    with closing(NbdServer([], f"unix:{socket}", lend=cds.lend)), Client(socket) as first:
        size_bytes = first.choose("cd:iso@1")
        with Client(socket) as second:
            second.choose("cd:iso@1")
            assert second.ask(wire.WRITE, 0, 1, b"x").error
        with Client(socket) as third:
            assert not any(third.ask(wire.READ, 0, third.choose("cd:disk@1")).data)
        assert first.ask(wire.READ, 0, size_bytes).data == (tmp_path / "iso").read_bytes()
    assert not [*(tmp_path / "cds").iterdir()]

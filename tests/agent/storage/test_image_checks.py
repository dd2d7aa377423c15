"""A firmware that finds no boot loader gets a warning before the start."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace

import pytest

from lucos.cli.output.render import working
from lucos.control.image_checks import warn_of_firmware, with_memory
from lucos.environments.vefile.reader import parse_ve
from lucos.images.boot_detection import BOTH
from lucos.model import Event, Hardware, VmSpec

ABOUT = {"mbr": {"firmware": "bios"}, "efi": {"firmware": "uefi"}, "both": {"firmware": "bios", **BOTH}}


@pytest.mark.parametrize(
    ("firmware", "media", "only"),
    [
        ("uefi", "mbr", "BIOS"),
        ("secure-boot", ",mbr", "BIOS"),
        ("bios", "efi", "UEFI"),
        ("secure-boot", "efi", ""),
        ("uefi", "both", ""),
        ("uefi", "mbr,efi", ""),
        ("uefi", "unexamined", ""),
        (None, "efi", ""),
    ],
)
def test_one_warning_for_a_group(
    firmware: str, media: str, only: str, capsys: pytest.CaptureFixture[str]
) -> None:
    async def check_image(name: str) -> dict[str, str]:
        return ABOUT.get(name, {})

    async def emit(event: Event) -> None:
        tell(event)

    image, *cds = media.split(",")
    alike = {"ve": "shop", "image": image, "cdroms": tuple(cds), "hardware": Hardware(firmware=firmware)}
    vms = [VmSpec(id=f"shop.web{number}", **alike) for number in (1, 2)]
    with working("starting") as tell:
        asyncio.run(warn_of_firmware(SimpleNamespace(node="h1", check_image=check_image), vms, emit))
    lines = capsys.readouterr().err.splitlines()
    assert len(lines) == bool(only)
    assert all(line.startswith("warning: shop.web1") and f"only by {only}" in line for line in lines)


@pytest.mark.parametrize(
    ("lines", "memory_mib"),
    [
        ('image = "debian"', 1024),
        ('image = "debian"\nmemory_mib = 96', 96),
        ('image = "debian"\nmemory_max_mib = 512', 512),
        ('image = "debian"\nos = "windows"', 4096),
        ('image = "windows"', 4096),
        ('cdrom = "windows"\ndisk_gib = 64', 4096),
        ('image = "mini"', 96),
    ],
)
def test_the_image_decides_the_memory_that_a_file_leaves_open(lines: str, memory_mib: int) -> None:
    async def check_image(name: str) -> dict[str, str]:
        return {"mini": {"memory_min_mib": "80"}, "windows": {"clock": "local"}}.get(name, {})

    vms = parse_ve(f'[ve]\nname = "shop"\n[[vm]]\nname = "a"\n{lines}').vms
    (vm,) = asyncio.run(with_memory(SimpleNamespace(check_image=check_image), vms))
    assert vm.memory_mib == memory_mib

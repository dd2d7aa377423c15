"""A firmware that finds no boot loader gets a warning before the start."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace

import pytest

from lucos.agent.media import warn_of_firmware
from lucos.cli.render import working
from lucos.images.booting import BOTH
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

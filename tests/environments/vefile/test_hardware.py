"""Firmware, devices and CDs in VE files, and what changes while VMs run."""

from __future__ import annotations

from functools import partial

import pytest
from ve_stories import Story

from lucos.common.errors import InputError
from lucos.environments.messages import ENVIRONMENTS, ChangeCd, PlanVe
from lucos.environments.vefile.reader import parse_ve
from lucos.model import VirtualEnvironment, from_json


def shop(vm: str, ve: str = 'image = "mini"') -> VirtualEnvironment:
    return parse_ve(f'[ve]\nname = "shop"\n{ve}\n[[vm]]\nname = "a"\n{vm}\n', file="shop.luc")


def test_the_vm_overrides_its_ve_which_overrides_the_image() -> None:
    (vm,) = shop("tpm = false", 'image = "win"\ntpm = true\ndisk_bus = "scsi"').vms
    found = vm.hardware.settled({"firmware": "uefi", "tpm": "true", "disk_bus": "sata", "of": "vm"})
    assert (*found.chosen().values(),) == (
        "uefi",
        False,
        "q35",
        "scsi",
        "virtio",
        "utc",
        "other",
        1,
        1,
        "never",
    )


@pytest.mark.parametrize(
    ("vm", "expected"),
    [
        ('cdrom = "iso"', "a has a CD but no disk"),
        ('cdrom = ["a", "b", "c"]', "3 CDs are too many"),
        ('cdrom = "./debian.iso"', "luc image import"),
        ('machine = "pc"\nfirmware = "secure-boot"', "secure boot needs the machine q35"),
        ('firmware = "ovmf"', "secure-boot"),
    ],
)
def test_bad_fields_are_named_at_their_line(vm: str, expected: str) -> None:
    with pytest.raises(InputError, match=r"shop\.luc:6:") as caught:
        shop(vm, "")
    assert expected in caught.value.in_full


def test_other_hardware_needs_a_reboot(story: Story) -> None:
    def when(vm: str) -> dict[str, str]:
        planned = story.client.ask("h1", ENVIRONMENTS, lambda c: PlanVe(c, shop(vm)))
        return {each.field: each.when for each in planned.proposal.diff}

    assert not story.run(shop("")).error
    assert when('firmware = "bios"') == {"firmware": "now"}
    assert when("tpm = true") == {"tpm": "reboot"}
    assert when('cdrom = ""') == {"cdrom": "reboot"}


def test_cds_change_for_the_next_start_too(story: Story) -> None:
    def change(vm: str, image: str, drive: int) -> str:
        order = partial(ChangeCd, vm=vm, image=image, drive=drive)
        return story.wait(story.client.tell("h1", ENVIRONMENTS, order)).error

    assert not story.run(shop('cdrom = "iso"\n[[vm]]\nname = "b"')).error
    assert change("b", "iso", 1) == "shop.b has no CD drive"
    assert not change("a", "drivers", 2)
    assert not story.manage("shutdown", "shop").error
    assert not change("a", "", 1)
    record = from_json(story.luc.registry.records["ve/shop"].value, VirtualEnvironment)
    assert record.vms[0].cdroms == ("", "drivers")

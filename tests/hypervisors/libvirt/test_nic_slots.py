"""The key `slot`, from a VE file to the domain."""

from __future__ import annotations

from pathlib import Path
from xml.etree import ElementTree

import pytest
from msgspec.structs import replace

from lucos.common.errors import InputError
from lucos.environments.backups.contents import without_network
from lucos.environments.vefile.reader import parse_ve
from lucos.environments.vefile.recorded import current_text
from lucos.hypervisors.libvirt.xml.addresses import with_addresses
from lucos.hypervisors.libvirt.xml.domain import domain_xml, mac_of_device
from lucos.model import DataDisk, LanLink, VmSpec
from lucos.model.vm.fields import SETTINGS
from lucos.model.vm.hardware import NIC_SLOTS
from lucos.model.vm.layout import layout_of, with_slots_of
from lucos.model.vm.nics import slots_by_mac
from lucos.model.vm.slot import Slot

GATE = """
[ve]
name = "gate"
image = "debian"
[[vm]]
name = "gate"
disk_bus = "scsi"
lan = "wan"
mac = "00:50:56:00:00:01"
slot = 19
[[vm.card]]
mac = "00:50:56:00:00:02"
slot = 18
"""
SLOTS = {"00:50:56:00:00:01": 19, "00:50:56:00:00:02": 18}


@pytest.mark.parametrize("recorded", [(), (("rng", Slot("pci", 15)),)])
def test_a_nic_gets_its_slot_even_from_another_device(recorded: tuple[tuple[str, Slot], ...]) -> None:
    vm = replace(parse_ve(GATE).vms[0], slots=recorded)
    xml = with_addresses(domain_xml(vm, "0" * 32, "tcg", Path("log"), Path("socket")), vm)
    nics = ElementTree.fromstring(xml).findall("devices/interface")
    assert {mac_of_device(it): int(it.findall("address")[0].attrib["slot"], 16) for it in nics} == SLOTS
    assert xml.count('slot="0x12"') == 1


def test_a_new_nic_comes_after_those_with_a_slot() -> None:
    (old,), (new,) = parse_ve(GATE).vms, parse_ve(f'{GATE}[[vm.card]]\nmac = "00:50:56:00:00:03"').vms
    layout = layout_of(with_slots_of(old, new, old))
    assert layout["nic:00:50:56:00:00:03"].number > layout["nic:00:50:56:00:00:01"].number


def test_slots_stay_with_their_nics_in_a_rewritten_file() -> None:
    ve = parse_ve(GATE)
    for record in (replace(ve, source=""), without_network(ve)):
        assert slots_by_mac(parse_ve(current_text(record)).vms[0]) == SLOTS


def test_the_boot_disk_stays_first_when_a_nic_takes_its_slot() -> None:
    before = VmSpec(
        "a.b", "a", "os", cards=(LanLink("", mac="00:50:56:00:00:01"),), disks=(DataDisk("data"),)
    )
    taken = NIC_SLOTS["pc"][layout_of(before)["boot"].number]
    after = layout_of(with_slots_of(before, replace(before, nic_slots=(0, taken))))
    assert after["boot"].number < after["disk:data"].number


@pytest.mark.parametrize(("slot", "why"), [("19", "another NIC has slot 19"), ("192", "must be 3 to 31")])
def test_impossible_slots(slot: str, why: str) -> None:
    with pytest.raises(InputError, match=f"13:.*{why}"):
        parse_ve(GATE.replace("18", slot))


@pytest.mark.parametrize(("bus", "new"), [("scsi", {"nic_slots"}), ("pvscsi", {"nic_slots", "disk_bus"})])
def test_only_new_values_need_upgraded_hosts(bus: str, new: set[str]) -> None:
    (vm,) = parse_ve(GATE.replace("scsi", bus)).vms
    assert {row.name for row in SETTINGS if row.since and row.is_new_in(vm)} == new

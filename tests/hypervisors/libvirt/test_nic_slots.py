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
from lucos.hypervisors.libvirt.xml.domain import domain_xml, mac_of_device
from lucos.hypervisors.libvirt.xml.nic_slots import with_nic_slots
from lucos.model.vm.fields import SETTINGS
from lucos.model.vm.nics import slots_by_mac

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


def test_a_nic_takes_its_slot_from_another_device() -> None:
    (vm,) = parse_ve(GATE).vms
    xml = domain_xml(vm, "0" * 32, "tcg", Path("log"), Path("socket"))
    xml = xml.replace("</rng>", "<address type='pci' bus='0x00' slot='0x12'/></rng>")
    placed = ElementTree.fromstring(with_nic_slots(xml, vm)).findall("devices/*[address]")
    assert {mac_of_device(it): int(it.findall("address")[0].attrib["slot"], 16) for it in placed} == SLOTS


def test_slots_stay_with_their_nics_in_a_rewritten_file() -> None:
    ve = parse_ve(GATE)
    for record in (replace(ve, source=""), without_network(ve)):
        assert slots_by_mac(parse_ve(current_text(record)).vms[0]) == SLOTS


@pytest.mark.parametrize(("slot", "why"), [("19", "another NIC has slot 19"), ("192", "must be 3 to 31")])
def test_impossible_slots(slot: str, why: str) -> None:
    with pytest.raises(InputError, match=f"13:.*{why}"):
        parse_ve(GATE.replace("18", slot))


@pytest.mark.parametrize(("bus", "new"), [("scsi", {"nic_slots"}), ("pvscsi", {"nic_slots", "disk_bus"})])
def test_only_new_values_need_upgraded_hosts(bus: str, new: set[str]) -> None:
    (vm,) = parse_ve(GATE.replace("scsi", bus)).vms
    assert {row.name for row in SETTINGS if row.since and row.is_new_in(vm)} == new

"""The slots of the model, compared with the addresses that libvirt assigns and that a guest sees."""

# ruff: noqa: F811 - fixtures of another module

from contextlib import closing
from itertools import product
from pathlib import Path
from secrets import token_hex
from types import SimpleNamespace
from typing import get_args

import pytest
from msgspec import UNSET
from msgspec.structs import replace
from test_libvirt import play, runner  # noqa: F401
from test_libvirt_machines import machine_of

from lucos.actors.crossing import Machine
from lucos.hypervisors.conformance import BOARD, VM, Client
from lucos.hypervisors.libvirt.connection import libvirt
from lucos.hypervisors.libvirt.xml.addresses import slots_in, with_addresses, with_slots_in
from lucos.hypervisors.libvirt.xml.arrival import addresses_of, arrival_xml
from lucos.hypervisors.libvirt.xml.domain import domain_xml
from lucos.hypervisors.libvirt.xml.hostdevs import with_hostdevs
from lucos.model import CloudInit, DataDisk, Hardware, Kill, LanLink, Migrate, VmSpec
from lucos.model.vm.hardware import DiskBus
from lucos.model.vm.layout import layout_of, with_slots_of

pytestmark = [pytest.mark.lab, pytest.mark.slow]

MACHINES = ("pc", "q35")
NICS = tuple(LanLink("", mac=f"52:54:00:00:00:{number:02x}") for number in range(10))
DISKS = tuple(DataDisk(f"d{number}", 1, life=f"d{number}") for number in range(16))


def vm(machine, bus="virtio", nics=2, disks=0, model="virtio", **fields):
    hardware = Hardware(machine=machine, disk_bus=bus, card_model=model)
    return VmSpec("ve.slots", "ve", "i", hardware=hardware, cards=NICS[:nics], disks=DISKS[:disks], **fields)


def bare(spec, devices=()):
    return with_hostdevs(domain_xml(spec, BOARD, "tcg", Path("/log"), Path("/disks")), devices)


def device(bus, source, model):
    return SimpleNamespace(bus=bus, source=source, model=model, root=Path("/"))


GPU = [device("pci", "0000:a1:00.0", "10de:2204"), device("pci", "0000:a1:00.1", "10de:1aef")]
HBA, DONGLE = device("pci", "0000:b1:00.0", "1000:0097"), device("usb", "003/009", "0529:0001")


@pytest.fixture
def completed(hosts):
    def complete(xml):
        domain = connection.defineXML(xml)
        try:
            return domain.XMLDesc()
        finally:
            domain.undefine()

    with closing(libvirt().open(hosts[0].uri)) as connection:
        yield complete


@pytest.mark.parametrize("machine", MACHINES)
def test_a_vm_without_slots_has_the_addresses_that_libvirt_gave_it(completed, machine):
    extras = {}, {"cloud_init": CloudInit(), "cdroms": ("", ""), "model": "e1000e"}
    for bus, nics, disks, extra in product(("virtio", "scsi", "sata"), (0, 2, 10), (0, 2, 3, 4, 16), extras):
        spec = vm(machine, bus, nics, disks, **extra)
        for xml in (bare(spec), bare(spec, [*GPU, DONGLE])):
            placed = completed(with_addresses(xml, spec)).replace("virtio-scsi", "any")
            assert addresses_of(placed) == addresses_of(completed(xml)), spec
        if nics < 10:
            assert with_slots_in(completed(bare(spec)), spec).slots is UNSET


def test_changed_hardware_moves_no_nic_and_crosses_sites(completed):
    kinds = [*product(MACHINES, get_args(DiskBus))]
    for old, new in product(kinds, kinds):
        was = vm(*old, disks=4, cloud_init=CloudInit())
        spec = vm(*new, model="vmxnet3", cloud_init=CloudInit(), cdroms=("",))
        spec = with_slots_of(was, replace(spec, cards=NICS[1:2], disks=DISKS[2:14]))
        xml = completed(with_addresses(bare(spec), spec))
        slots, nic = slots_in(xml, spec), f"nic:{NICS[1].mac}"
        assert slots == dict(spec.slots), (old, new)
        assert slots[nic] == layout_of(was)[nic]
        assert "boot" not in slots or slots["boot"] < slots["seed"]
        machine = Machine(1, 96, addresses=addresses_of(xml))
        assert addresses_of(completed(arrival_xml(bare(spec), machine))) == machine.addresses, (old, new)


@pytest.mark.parametrize("machine", MACHINES)
def test_all_scsi_controllers_are_virtio_unless_an_earlier_release_booted_the_vm(completed, machine):
    spec = vm(machine, "scsi", disks=16)
    for xml, count in ((with_addresses(bare(spec), spec), 3), (bare(spec), 1)):
        source = completed(xml)
        arrived = completed(arrival_xml(bare(spec), Machine(1, 96, addresses=addresses_of(source))))
        assert source.count("model='virtio-scsi'") == arrived.count("model='virtio-scsi'") == count
        assert addresses_of(arrived) == addresses_of(source)


def test_a_pc_takes_more_devices_than_it_has_slots(completed):
    was, spec = vm("pc", cloud_init=CloudInit()), vm("pc", nics=10, disks=16, cloud_init=CloudInit())
    spec = with_slots_of(was, spec)
    slots = slots_in(xml := completed(with_addresses(bare(spec), spec)), spec)
    assert slots.items() > layout_of(was).items()
    spec = with_slots_of(spec, spec, with_slots_in(xml, spec))
    assert slots_in(completed(with_addresses(bare(spec), spec)), spec) == slots


@pytest.mark.parametrize("machine", MACHINES)
def test_passed_through_devices_stay_when_others_come(completed, machine):
    was = vm(machine, devices=(("gpu", 1),))
    first = completed(bare(was, GPU).replace("ua-", ""))  # as 0.4.0 started it
    spec = with_slots_of(was, replace(was, cards=NICS[:3]), with_slots_in(first, was))
    second = completed(with_addresses(bare(spec, GPU), spec))
    assert addresses_of(second).items() > addresses_of(first).items()
    spec = with_slots_of(spec, spec, with_slots_in(second, spec))
    third = completed(with_addresses(bare(spec, [HBA, DONGLE, *GPU]), spec))
    assert slots_in(third, spec).items() > slots_in(second, spec).items()


async def seen(client):
    """The PCI devices besides root ports, and the addresses of the NICs."""
    await machine_of(client)
    await client.ran("cd /modules; for module in $(cat network); do insmod $module; done; true")
    line = "cd /sys/bus/pci/devices; grep -v 0x0604 */class; grep . */virtio*/net/*/address | sed s,/.*/,,"
    return set((await client.ran(line)).out.split())


@pytest.mark.parametrize("machine", MACHINES)
def test_a_guest_keeps_what_an_earlier_release_has_hot_plugged(play, monkeypatch, machine):
    early, late = token_hex(4), token_hex(4)  # the image store outlives the test

    async def scenario(driver):
        client = Client(driver)
        spec = await client.boot(hardware=Hardware(machine=machine), cards=NICS[:2], memory_mib=128)
        await seen(client)
        with monkeypatch.context() as patch:
            patch.setattr("lucos.hypervisors.libvirt.hotplug.in_slot", lambda xml, *_: xml)
            patch.setattr("lucos.hypervisors.libvirt.domains.with_slots_in", lambda _, spec: spec)
            for cards in (NICS[:3], NICS[1:3]):
                spec = replace(spec, cards=cards, disks=(DataDisk(early, 1),))
                answer = await client.describe(spec)
                assert (answer.ok, answer.note) == (True, ""), answer
        await client.done(Migrate(VM, "h1", "h2"))
        await client.done(Migrate(VM, "h2", "h1"), "h2")
        wanted = replace(spec, disks=(*spec.disks, DataDisk(late, 1)))
        spec = with_slots_of(spec, wanted, (await client.sample())[VM].spec)
        assert (await client.describe(spec)).ok
        await client.ran("until [ -e /sys/block/vdc ]; do sleep 1; done")
        before = await seen(client)
        assert any(NICS[2].mac.encode() in line for line in before)
        await client.done(Kill(VM, "h1"))
        disks = tuple(DataDisk(f"copy-{it.name}", 1, serial=it.name) for it in spec.disks)
        await client.boot(
            hardware=spec.hardware, cards=spec.cards, memory_mib=128, disks=disks, slots=spec.slots
        )
        assert await seen(client) == before

    play(scenario)

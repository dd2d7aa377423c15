"""The XML for hosts with KVM, which no quick test can start: libvirt's schema, and what it cannot say."""

from __future__ import annotations

import subprocess
from collections.abc import Iterator
from itertools import product
from pathlib import Path
from xml.etree import ElementTree

import pytest

from lucos.common.errors import InputError
from lucos.environments.vefile.reader import parse_ve
from lucos.hypervisors.libvirt.capabilities import offers_cores
from lucos.hypervisors.libvirt.xml.board import board_of, with_board
from lucos.hypervisors.libvirt.xml.domain import domain_xml
from lucos.hypervisors.libvirt.xml.numa import binding_of, on_nodes, pci_addresses
from lucos.model import Hardware, VmSpec
from lucos.model.numa import ANY_NODE

SCHEMA = "/usr/share/libvirt/schemas/domain.rng"
DOMAIN, BOARD = "8c6bdc1e-0c1f-4d1c-9c43-0d6b1d7c2f11", "11111111-2222-3333-4444-555555555555"
BOARDS = (
    'machine = "pc"',
    'machine = "pc"\nfirmware = "uefi"',
    'machine = "q35"\ntpm = true',
    'firmware = "secure-boot"\ntpm = true',
)
PROCESSORS = (
    "",
    'cpu = 4\ncpu_model = "host"',
    'cpu = 3\ncpu_max = 24\nsockets = 2\nthreads = 2\nmemory_max_mib = 8192\ncpu_model = "EPYC-v4,+ibrs"',
)
EVERYTHING = f"""uuid = "{BOARD}"
cdrom = "installer"
limits = {{cpu_pct = 50, disk_iops = 100}}
[[vm.card]]
lan = "office"
mac = "52:54:00:00:00:01"
[[vm.card]]
mac = "52:54:00:00:00:02"
[[disk]]
name = "data"
vm = "a"
size_gib = 1
[network]
[cloud-init]
"""


def xml_of(*lines: str, accel: str = "kvm") -> str:
    (spec,) = parse_ve("\n".join(('[ve]\nname = "v"\nimage = "i"\n[[vm]]\nname = "a"', *lines))).vms
    return domain_xml(spec, DOMAIN, accel, Path("/log"), Path("/disks"))


def all_kinds() -> Iterator[str]:
    buses = (f'disk_bus = "{bus}"' for bus in ("virtio", "scsi", "sata"))
    cards = (f'card_model = "{model}"' for model in ("virtio", "e1000e"))
    for lines in product(BOARDS, PROCESSORS, buses, cards, ("", 'os = "windows"'), ("", EVERYTHING)):
        yield xml_of(*lines)
    for nodes in ((1,), (1, 0), (ANY_NODE, 1)):
        yield on_nodes(xml_of("cpu = 2", 'huge_pages = "2M"', f"numa_nodes = {len(nodes)}"), nodes)


def faults(folder: Path, domains: list[str]) -> str:
    files = [folder / f"{number}.xml" for number in range(len(domains))]
    for file, xml in zip(files, domains, strict=True):
        file.write_text(xml)
    command = ["xmllint", "--noout", "--relaxng", SCHEMA, *files]
    said = subprocess.run(command, capture_output=True, text=True, check=False).stderr
    return "\n".join(line for line in said.splitlines() if not line.endswith(" validates"))


def test_every_kind_of_machine_fits_the_schema(tmp_path: Path) -> None:
    domains = list(all_kinds())
    assert faults(tmp_path, [*domains, with_board(domains[-1], DOMAIN)]) == ""
    assert "fails to validate" in faults(tmp_path, [domains[0].replace("cores=", "kernels=")])


def shape(*lines: str) -> tuple[str | None, ...]:
    domain = ElementTree.fromstring(xml_of(*lines))
    return domain.findtext("vcpu"), *domain.find("cpu/topology").attrib.values()


def test_the_topology_has_room_for_all_cpus_that_may_come() -> None:
    assert shape("cpu = 8") == ("8", "1", "8", "1")
    assert shape("cpu = 2\ncpu_max = 6") == ("6", "1", "6", "1")
    assert shape(PROCESSORS[2]) == ("24", "2", "6", "2")
    with pytest.raises(InputError, match="cpu_max 6 of a cannot be divided by sockets = 4"):
        shape("cpu = 4\ncpu_max = 6\nsockets = 4")


def test_windows_gets_enlightenments_under_kvm_with_all_that_they_require() -> None:
    domain = ElementTree.fromstring(xml_of('os = "windows"'))
    assert {"relaxed", "vpindex", "synic", "stimer"} <= {each.tag for each in domain.find("features/hyperv")}
    assert domain.find("clock/timer[@name='hypervclock']").get("present") == "yes"
    assert "hyperv" not in xml_of() + xml_of('os = "windows"', accel="tcg")


def test_windows_is_known_in_images_of_earlier_releases() -> None:
    about = {"firmware": "uefi", "disk_bus": "sata", "card_model": "e1000e", "clock": "local"}
    assert Hardware(clock="utc").settled(about).os == "windows"
    assert Hardware(os="other").settled(about).os == "other"
    assert Hardware(clock="local").settled({"firmware": "uefi"}).os == "other"


def test_threads_and_queues_go_to_virtio_devices_only() -> None:
    def drivers(attribute: str, *lines: str) -> list[tuple[str, str | None]]:
        devices = ElementTree.fromstring(xml_of(*lines, EVERYTHING)).find("devices")
        having = devices.iterfind(f"*/driver[@{attribute}]/..")
        return [(device.tag, device.find("driver").get(attribute)) for device in having]

    assert drivers("iothread") == [("disk", "1")] * 3
    assert drivers("iothread", 'disk_bus = "scsi"') == [("disk", "1"), ("controller", "1")]  # cloud-init's
    assert drivers("queues", "cpu = 2\ncpu_max = 4") == [("interface", "4")]
    assert drivers("queues", "cpu = 64") == [("interface", "8")]
    assert drivers("queues") == drivers("queues", 'cpu = 4\ncard_model = "e1000e"') == []


def test_the_board_that_a_guest_sees() -> None:
    assert (board_of(xml_of()), board_of(xml_of(EVERYTHING))) == (DOMAIN, BOARD)
    assert board_of(with_board(xml_of(), BOARD)) == BOARD
    assert board_of(with_board(xml_of(EVERYTHING), "")) == DOMAIN


def test_cpus_are_sockets_on_an_amd_host_that_cannot_offer_cores() -> None:
    cpuinfo = "processor : 0\nvendor_id : {}\nflags : fpu lahf_lm {} svm\n\nprocessor : 1\n"
    assert offers_cores(cpuinfo.format("GenuineIntel", ""))
    assert offers_cores(cpuinfo.format("AuthenticAMD", "cmp_legacy"))
    assert not offers_cores(cpuinfo.format("AuthenticAMD", ""))
    spec = VmSpec("shop.db", "shop", "debian", cpu=2, cpu_max=4)
    xml = domain_xml(spec, DOMAIN, "kvm", Path("/log"), Path("/socket"), cores=False)
    topology = ElementTree.fromstring(xml).find("cpu/topology")
    assert topology.attrib == {"sockets": "4", "cores": "1", "threads": "1"}


def test_the_boot_order_has_the_nics_on_lans(tmp_path: Path) -> None:
    def order(xml: str) -> list[str]:
        devices = ElementTree.fromstring(xml).findall("devices/*/boot/..")
        assert all(device.find("rom") is None for device in devices)
        devices.sort(key=lambda device: int(device.find("boot").get("order")))
        return [device.get("device") or device.find("mac").get("address")[-2:] for device in devices]

    domains = [xml_of(f'network_boot = "{when}"', EVERYTHING) for when in ("never", "first", "last")]
    assert [*map(order, domains)] == [["disk", "cdrom"], ["01", "disk", "cdrom"], ["disk", "cdrom", "01"]]
    assert faults(tmp_path, domains) == ""


def test_a_domain_leaves_its_cores_and_nodes_behind() -> None:
    spec = VmSpec("v.a", "v", "i", 2, hardware=Hardware(dedicated_cores=True, numa_nodes=2))
    xml = """<domain>
      <cputune><shares>50</shares><vcpupin vcpu='0' cpuset='9'/><vcpupin vcpu='1' cpuset='4'/></cputune>
      <numatune><memnode cellid='1' mode='preferred' nodeset='3'/></numatune>
      <devices><hostdev type='pci'><source><address bus='0xaf' slot='0x00' function='0x1'/></source></hostdev>
      </devices></domain>"""
    assert binding_of(xml, spec) == (spec, (ANY_NODE, 3), (9, 4))
    assert binding_of(on_nodes(xml, (1, 0)), spec) == (spec, (1, 0), ())
    assert "shares" in on_nodes(xml, ())
    assert pci_addresses(xml) == ["0000:af:00.1"]

"""What `luc import` carries over of each format, and that it names all the rest."""

from __future__ import annotations

import re
import tomllib
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple
from xml.etree import ElementTree

import pytest

from lucos.common.errors import InputError
from lucos.environments.vefile.reader import parse_ve
from lucos.images.formats.ovf import drives
from lucos.importers.converter import convert
from lucos.importers.libvirt_xml import read_domain
from lucos.importers.ovf import read_envelope
from lucos.importers.proxmox import read_proxmox
from lucos.importers.vmx import read_vmx

SAMPLES = Path(__file__).parents[1] / "support/machines"
Edit = tuple[str, str]


class Imported(NamedTuple):
    vm: dict[str, Any]
    data_disks: list[dict[str, Any]]
    sources: list[str]
    text: str


def imported_text(kind: str, text: str, lan: str = "office") -> Imported:
    if kind in ("xml", "ovf"):
        machine = (read_domain if kind == "xml" else read_envelope)(ElementTree.fromstring(text))
    else:
        machine = (read_vmx if kind == "vmx" else read_proxmox)(text)
    sources = [disk.source for disk in machine.disks if disk.source]
    if kind == "ovf":  # the disks of an OVA are read in this order
        assert [drive.href for drive in drives(ElementTree.fromstring(text)) if drive.href] == sources
    written = convert(machine, "web", "web", dict(pair.rpartition("=")[::2] for pair in lan.split())).text
    parse_ve(written)
    ve = tomllib.loads(written)
    return Imported(ve["vm"][0], ve.get("disk", []), [Path(source).stem for source in sources], written)


def imported(kind: str, *edits: Edit, lan: str = "office") -> Imported:
    text = (SAMPLES / f"web.{kind}").read_text("utf-8")
    for old, new in edits:
        text, count = re.subn(old, new, text)
        assert count, old
    return imported_text(kind, text, lan)


def line(text: str) -> Edit:
    """For a .vmx and a .conf."""
    return "novelty.*", text


def system(xml: str) -> Edit:
    return "(?=</VirtualSystem>)", xml


def hardware(xml: str) -> Edit:
    return "(?=</VirtualHardwareSection>)", xml


def config(key: str, value: str) -> str:
    return f'<v:Config v:key="{key}" v:value="{value}"/>'


def box(xml: str) -> Edit:
    return system(f"<Machine><Hardware>{xml}</Hardware></Machine>")


def in_item(mark: str, xml: str) -> Edit:
    return f"({mark}.*?)(?=</Item>)", rf"\1{xml}"


def item(kind: int, only: str = "", **parts: object) -> str:
    fields = "".join(f"<r:{key}>{value}</r:{key}>" for key, value in {"ResourceType": kind, **parts}.items())
    return f'<Item o:configuration="{only}">{fields}</Item>'


NO_ORDER = ("<boot order='1'/>", "")
SIZES = (
    "(?=<VirtualSystem )",
    '<DeploymentOptionSection><Configuration o:id="s"/><Configuration o:id="l" o:default="1"/>'
    "</DeploymentOptionSection>",
)
VBOX_BOOT = "<Boot><Order position='2' device='HardDisk'/><Order position='1' device='Network'/></Boot>"
NETWORK_FIRST: list[tuple[str, list[Edit]]] = [
    ("conf", [("boot: .*", "boot: order=net0;net1;virtio1")]),
    ("conf", [("boot: .*", "boot: ncd\nbootdisk: virtio1")]),
    ("xml", [NO_ORDER, ("</os>", "<boot dev='network'/><boot dev='hd'/></os>")]),
    ("xml", [("order='1'", "order='7'"), ("(?=<source bridge)", "<boot order='3'/>")]),
    ("vmx", [line('bios.bootOrder = "ethernet0, ethernet1, HDD"')]),
    ("vmx", [line('bios.bootDeviceClasses = "allow:net"')]),
    ("ovf", [system('<v:BootOrderSection v:type="net"/><v:BootOrderSection v:type="disk"/>')]),
    ("ovf", [hardware(config("bios.bootOrder", "ethernet1,hdd"))]),
    ("ovf", [system("<default_boot_sequence>13</default_boot_sequence>")]),
    (
        "ovf",
        [
            in_item("front", "<r:BootOrder>1</r:BootOrder>"),
            in_item("disk/d2", "<r:BootOrder>2</r:BootOrder>"),
        ],
    ),
    ("ovf", [box(VBOX_BOOT)]),
]


@pytest.mark.parametrize(("kind", "edits"), NETWORK_FIRST)
def test_a_vm_that_booted_from_the_network_still_does(kind: str, edits: list[Edit]) -> None:
    assert imported(kind, *edits).vm["network_boot"] == "first"
    assert (
        "changed: it boots from the network only when a NIC is on a LAN"
        in imported(kind, *edits, lan="").text
    )
    assert "network_boot" not in imported(kind).vm


def test_what_a_boot_order_loses_is_named() -> None:
    usual = imported("conf").text
    assert "booted from its CD first" in usual
    assert "left out: booting from the network if its disk has no system" in usual
    for order, said in {
        "net1;virtio1": "the NICs in its boot order were 2, and are now 1, 2",
        "ide2": "its disk was not in its boot order",
        "virtio0;virtio1": "had several disks",
        "hostpci0;virtio0\nhostpci0: 01:00": "from a device that it no longer has",
    }.items():
        assert said in imported("conf", ("order=.*", f"order={order}"), lan="office back=dmz").text


@pytest.mark.parametrize(
    ("kind", "edits"),
    [
        (
            "conf",
            [("boot: .*", "bootdisk: virtio1"), ("data.vmdk", "x"), ("system", "data"), ("/x", "/system")],
        ),
        ("vmx", [line('bios.hddOrder = "scsi0:3,scsi0:10"')]),
        (
            "ovf",
            [
                in_item("disk/d1", "<r:InstanceID>9</r:InstanceID>"),
                system('<v:BootOrderSection v:instanceId="9"/>'),
            ],
        ),
        ("ovf", [hardware(config("bios.hddOrder", "sata0:1"))]),
        ("ovf", [in_item("disk/d1", "<r:BootOrder>1</r:BootOrder>")]),
        ("ovf", [('(?<=diskId="d1")', ' o:boot="true"')]),
    ],
)
def test_the_disk_that_booted_comes_first(kind: str, edits: list[Edit]) -> None:
    found = imported(kind, *edits)
    assert found.sources == ["data", "system"]
    assert "data.vmdk, which is now its first disk" in found.text


def test_an_appliance_has_the_parts_of_its_default_size() -> None:
    found = imported(
        "ovf",
        SIZES,
        ("<Item>(?=.*disk/d2)", '<Item o:configuration="s">'),
        in_item("ResourceType>3<", "<r:InstanceID>1</r:InstanceID>"),
        hardware(
            item(3, "l", InstanceID=1, VirtualQuantity=6) + item(3, "s", InstanceID=1, VirtualQuantity=1)
        ),
    )
    assert (found.sources, found.vm["cpu"]) == (["data"], 6)
    assert "left out: the disk d2, which is not attached" in found.text


def test_sizes_come_from_properties() -> None:
    edits = (
        SIZES,
        ('o:fileRef="f1"', 'o:capacity="${org.logs.a}" o:capacityAllocationUnits="byte * 1024 * 2^20"'),
        (">256<", ">${org.ram.a}<"),
    )
    values = '<Value o:configuration="s" o:value="2"/><Value o:configuration="l" o:value="70"/>'
    properties = (
        f'<Property o:key="logs" o:value="1">{values}</Property><Property o:key="ram" o:value="640"/>'
    )
    found = imported(
        "ovf", *edits, system(f'<ProductSection o:class="org" o:instance="a">{properties}</ProductSection>')
    )
    assert (found.data_disks[0]["size_gib"], found.vm["memory_mib"]) == (70, 640)
    with pytest.raises(InputError, match=r"memory is the property org\.ram\.a, which has no default value"):
        imported("ovf", *edits)


def test_an_item_alone_may_describe_an_empty_disk() -> None:
    empty = item(17, Parent=3, AddressOnParent=2, VirtualQuantity=3072, AllocationUnits="byte*1024*1024")
    assert imported("ovf", hardware(empty)).data_disks[1]["size_gib"] == 3


def test_the_snapshots_of_ovirt_are_no_further_disks() -> None:
    assert imported("ovf", ('(?<=diskId="d2")', ' o:parentRef="f1"')).sources == ["system"]


@pytest.mark.parametrize(
    ("kind", "edit"),
    [
        ("conf", (r"\.vmdk", ".vmdk,snapshot=1")),
        ("xml", ("(?=<target dev='vd)", "<transient/>")),
        ("vmx", line('scsi0:2.mode = "independent-nonpersistent"\nscsi0:10.mode = "nonpersistent"')),
        ("ovf", in_item("ovf:/disk", config("backing.diskMode", "independent_nonpersistent"))),
        ("ovf", system("<IsStateless>true</IsStateless>")),
    ],
)
def test_disks_that_keep_nothing(kind: str, edit: Edit) -> None:
    found = imported(kind, edit)
    assert found.vm["disk"] == "fresh"
    assert "the disk web-2 forgot at power-off" in found.text
    assert "disk" not in imported(kind).vm


@pytest.mark.parametrize(
    ("kind", "edit", "clock", "said"),
    [
        (
            "xml",
            ("<novelty/>", "<clock offset='timezone' timezone='America/Lima'/>"),
            "local",
            "America/Lima",
        ),
        ("xml", ("<novelty/>", "<clock offset='timezone' timezone='Etc/UTC'/>"), "utc", ""),
        (
            "xml",
            ("<novelty/>", "<clock offset='variable' adjustment='-600' basis='localtime'/>"),
            "local",
            "-600 s",
        ),
        ("xml", ("<novelty/>", "<clock offset='absolute' start='86400'/>"), "utc", "began at 86400"),
        ("conf", line("startdate: 2011-05-04"), "utc", "began at 2011-05-04"),
        ("vmx", ("debian12.*", 'windows9"\nrtc.diffFromUTC = "0"'), "utc", ""),
        ("vmx", line('rtc.diffFromUTC = "7200"'), "utc", "7200 s"),
        ("ovf", system("<TimeZone>W. Europe Standard Time</TimeZone>"), "local", "W. Europe"),
        ("ovf", system("<TimeZone>Etc/GMT</TimeZone>"), "utc", ""),
        ("ovf", box(""), "local", ""),
        ("ovf", box("<RTC localOrUTC='UTC'/><BIOS><TimeOffset value='5000'/></BIOS>"), "utc", "5000 ms"),
    ],
)
def test_clocks(kind: str, edit: Edit, clock: str, said: str) -> None:
    found = imported(kind, edit)
    notes = re.findall("changed: its clock.*", found.text)
    assert (found.vm["clock"], [said in note for note in notes]) == (clock, [True] * bool(said))


FEATURE = "<os firmware='efi'><firmware><feature name='{}' enabled='{}'/></firmware>"


@pytest.mark.parametrize(
    ("kind", "edit", "firmware", "in_doubt"),
    [
        ("conf", line("bios: ovmf\nefidisk0: a:b,pre-enrolled-keys=1"), "uefi", False),
        ("conf", line("bios: ovmf\nefidisk0: a:b,efitype=4m,pre-enrolled-keys=1"), "secure-boot", False),
        ("xml", ("<os>", FEATURE.format("enrolled-keys", "yes")), "secure-boot", False),
        ("xml", ("<os>", FEATURE.format("secure-boot", "no")), "uefi", False),
        ("xml", ("<os>", "<os firmware='efi'>"), "uefi", True),
        ("xml", ("<os>", "<os><loader type='pflash'>/OVMF_CODE.secboot.fd</loader>"), "uefi", True),
        ("ovf", box("<Firmware type='EFI'/>"), "uefi", True),
    ],
)
def test_secure_boot(kind: str, edit: Edit, firmware: str, in_doubt: bool) -> None:
    found = imported(kind, edit)
    assert (found.vm["firmware"], "secure boot is off" in found.text) == (firmware, in_doubt)


def test_mac_addresses() -> None:
    ovirt = "<r:Address>{type=pci, slot=0x03}</r:Address><r:MACAddress>56:6f:12:00:00:07</r:MACAddress>"
    assert imported("ovf", ("<r:Address>00:50.*?</r:Address>", ovirt)).vm["mac"] == "56:6f:12:00:00:07"
    assert "NIC 2 gets a new MAC address: NIC 1 has the same" in imported("conf", ("00:02", "00:01")).text


@pytest.mark.parametrize("lan", ["", "office"])
def test_ten_nics_and_no_more(lan: str) -> None:
    def cards(count: int) -> Edit:
        return line("\n".join(f"net{n}: virtio,bridge=b{n}" for n in range(2, count)))

    assert len(imported("conf", cards(10), lan=lan).vm["card"]) == 9
    assert len(imported("conf", cards(10), ("=front", "=front,link_down=1"), lan=lan).vm["card"]) == 10
    with pytest.raises(InputError, match="it has 11 NICs, and a VM of LUC OS may have 10"):
        imported("conf", cards(11), lan=lan)


@pytest.mark.parametrize(
    ("kind", "edit", "network_boot"),
    [
        ("conf", ("virtio.: .*", ""), "first"),
        ("vmx", ("scsi0:.*", ""), "last"),
        ("xml", ("<disk.*vmdk.*", ""), "last"),
        ("ovf", ("<DiskSection>.*|<Item>.*ovf:/disk.*", ""), "last"),
    ],
)
def test_a_machine_without_a_disk(kind: str, edit: Edit, network_boot: str) -> None:
    found = imported(kind, edit)
    assert (found.vm["disk_gib"], found.vm["cdrom"], found.vm["network_boot"]) == (1, "", network_boot)
    assert "image =" not in found.text


def test_odd_keys() -> None:
    odd = 'guestinfo.a b@c[0] = "1"\nannotation = "the "old" shop"\nb.c = "1"\nb.c = "2"'
    assert "guestinfo.a b@c[0], b.c" in " ".join(imported("vmx", line(odd)).text.split("\n# "))
    found = imported("conf", ("sockets: 2", "smp: 3\ncdrom: none\nmemory: 300\nsome.thing: 1"))
    assert (found.vm["cpu"], found.vm["memory_mib"]) == (3, 300)
    assert "all lines with memory but the last" in found.text


def with_one_more_setting(text: str) -> Iterator[tuple[ElementTree.Element, str]]:
    """An unknown attribute, and an unknown child, at each element in turn."""
    root = ElementTree.fromstring(text)
    for element in list(root.iter()):
        element.set("unheard", "1")
        yield element, ElementTree.tostring(root, "unicode")
        del element.attrib["unheard"]
        added = ElementTree.SubElement(element, "unheard")
        yield element, ElementTree.tostring(root, "unicode")
        element.remove(added)


@pytest.mark.parametrize(
    ("kind", "parts"),
    [("xml", r".*(cdrom|<sound|<novelty).*"), ("ovf", r".*(Type>15<|Type>35<|novelty).*")],
)
def test_no_setting_of_an_xml_file_goes_unnamed(kind: str, parts: str) -> None:
    """`parts` are the devices that are left out as a whole."""
    text = re.sub(parts, "", (SAMPLES / f"web.{kind}").read_text())
    tried = list(with_one_more_setting(text))
    silent = {element.tag for element, changed in tried if "unheard" not in imported_text(kind, changed).text}
    assert len(tried) > 40
    assert silent <= {"{urn:rasd}InstanceID"}


@pytest.mark.parametrize(
    ("kind", "needless"),
    [
        ("conf", "cores ostype"),
        ("vmx", "guestOS scsi0:3.present ide1:0.deviceType ethernet0.addressType ethernet1.generatedAddress"),
    ],
)
def test_no_line_goes_unnamed(kind: str, needless: str) -> None:
    """Without any one line the reader finds something else. The `needless` ones say what holds anyway."""
    read = read_vmx if kind == "vmx" else read_proxmox
    lines = (SAMPLES / f"web.{kind}").read_text("utf-8").split("\n[")[0].strip().split("\n")
    whole = repr(read("\n".join(lines)))
    same = [each for each in lines[1:] if repr(read("\n".join(x for x in lines if x != each))) == whole]
    assert [re.split(" =|: ", each)[0] for each in same] == needless.split()


def test_a_nic_on_a_lan_keeps_its_trunk_and_any_address() -> None:
    trunk = ("=front", "=front,trunks=10;20-29")
    vm = imported("conf", trunk).vm
    assert (vm["vlans"], vm["filter"]) == (["10", "20-29"], False)
    assert "no longer carries the VLANs 10, 20-29" in imported("conf", trunk, lan="").text


def domain(xml: str) -> Edit:
    return "<novelty/>", xml


def on_scsi(kind: str, model: str) -> list[Edit]:
    controller = f"<devices><controller type='scsi' model='{model}'/>"
    return {
        "vmx": [("pvscsi", model)],
        "ovf": [("AHCI", model), ("E1000", "VmxNet3")],
        "conf": [(r"virtio(?=\d)", "scsi"), ("virtio", "vmxnet3"), line(f"scsihw: {model}")],
        "xml": [("bus='virtio'", "bus='scsi'"), ("virtio", "vmxnet3"), ("<devices>", controller)],
    }[kind]


@pytest.mark.parametrize(
    ("kind", "model", "bus"),
    [
        ("vmx", "pvscsi", "pvscsi"),
        ("vmx", "lsisas1068", "lsi-sas"),
        ("vmx", "lsilogic", "sata"),
        ("ovf", "VirtualSCSI", "pvscsi"),
        ("ovf", "LsiLogicSas", "lsi-sas"),
        ("conf", "pvscsi", "pvscsi"),
        ("conf", "megasas", "sata"),
        ("xml", "vmpvscsi", "pvscsi"),
        ("xml", "lsisas1068", "lsi-sas"),
    ],
)
def test_the_devices_of_vmware_stay(kind: str, model: str, bus: str) -> None:
    found = imported(kind, *on_scsi(kind, model))
    assert (found.vm["disk_bus"], found.vm["card_model"]) == (bus, "vmxnet3")
    assert ("needs ahci" in found.text) == (bus == "sata")


def test_uefi_gets_a_bus_that_it_boots_from() -> None:
    found = imported("vmx", line('firmware = "efi"'))
    assert found.vm["disk_bus"] == "sata"
    with pytest.raises(InputError, match="UEFI cannot boot from pvscsi"):
        parse_ve(found.text.replace('"sata"', '"pvscsi"'))


def adapters(*modes: str) -> list[Edit]:
    old = "<DisabledModes><InternalNetwork name='old'/></DisabledModes>"
    nics = "".join(f"<Adapter enabled='true'>{old}{mode}</Adapter>" for mode in modes)
    return [("front|back", "Internal"), box(f"<Network>{nics}</Network>")]


SOURCE = r"source \w+='(front|back)'"
BOTH = "ethernet0.{0}\nethernet1.{0}"


@pytest.mark.parametrize(
    ("kind", "edits", "second"),
    [
        ("conf", [], "back"),
        ("conf", [("=back", "=front,tag=7")], "front.7"),
        ("vmx", [("networkName", "pvnID"), line(BOTH.format('connectionType = "pvn"'))], "pvn/back"),
        ("vmx", [("networkName", "dvs.portgroupId"), line(BOTH.format('networkName = "a"'))], "a/back"),
        ("vmx", [("networkName", "opaqueNetwork.id")], "bridged/back"),
        ("xml", [(SOURCE, r"source network='ovs' portgroup='\1'")], "ovs/back"),
        ("xml", [(SOURCE, r"source path='\1'"), ("'(network|bridge)'", "'vhostuser'")], "vhostuser/nic2"),
        ("ovf", [("front|back", "")], "nic2"),
        ("ovf", adapters("<InternalNetwork name='a'/>", "<InternalNetwork name='b'/>"), "Internal/b"),
    ],
)
def test_networks_merge_only_on_request(kind: str, edits: list[Edit], second: str) -> None:
    found = imported(kind, *edits, lan="wan")
    assert (found.vm["lan"], found.vm["card"][0].get("lan")) == ("wan", None)
    assert f"--lan {second}=LAN connects it" in found.text
    for lan in ("wan", "dmz"):
        assert imported(kind, *edits, lan=f"wan {second}={lan}").vm["card"][0]["lan"] == lan


def test_nics_of_one_port_group_stay_together_under_the_short_name() -> None:
    vm = imported("xml", (SOURCE, "source network='ovs' portgroup='a'"), lan="ovs=wan").vm
    assert vm["lan"] == vm["card"][0]["lan"] == "wan"


@pytest.mark.parametrize(
    ("vlan", "network", "vlans"),
    [
        ("<vlan><tag id='7'/>", "front.7", None),
        ("<vlan trunk='yes'><tag id='7'/>", "front", ["7"]),
        ("<vlan><tag id='7' nativeMode='tagged'/><tag id='8'/>", "front", ["7", "8"]),
        ("<vlan><tag id='7'/><tag id='8' nativeMode='untagged'/>", "front.8", None),
    ],
)
def test_trunks_of_libvirt(vlan: str, network: str, vlans: list[str] | None) -> None:
    found = imported("xml", ("(?<='front'/>)", f"{vlan}</vlan>"), lan=f"{network}=wan")
    assert found.vm.get("vlans") == vlans
    assert ("write vlans = ['7']" in found.text) == ("untagged" in vlan)


PINS = "<vcpupin vcpu='0' cpuset='4'/><vcpupin vcpu='1' cpuset='{}'/>"
BANDWIDTH = "<bandwidth><inbound average='1000'/><outbound average='1000'/></bandwidth>"


@pytest.mark.parametrize(
    ("kind", "edits", "keys"),
    [
        ("conf", [], {"slot": 18, "notes": "The shop"}),
        ("conf", [line("tags: Prod;c++\nprotection: 1")], {"tags": ["prod", "c--"], "protected": True}),
        ("conf", [line("hugepages: 2\nnuma: 1")], {"huge_pages": "2M", "numa_nodes": 2}),
        ("conf", [line("hugepages: 1024")], {"huge_pages": None}),
        ("conf", [line("vcpus: 1")], {"cpu": 1, "cpu_max": 2, "sockets": 2}),
        ("conf", [line("startup: order=2,down=90")], {"shutdown_timeout_s": 90}),
        ("conf", [line("migrate_downtime: 30")], {"downtime_max_ms": 10_000}),
        ("conf", [line("cpu: EPYC,flags=+ibpb")], {"cpu_model": "EPYC,+ibpb"}),
        ("conf", [line("cpu: x86-64-v2-AES")], {"cpu_model": None}),
        ("conf", [line("ipconfig0: ip=192.0.2.5/24,gw=192.0.2.1")], {"address": "192.0.2.5/24"}),
        ("conf", [line("ipconfig0: ip=dhcp")], {"address": None}),
        ("vmx", [line('annotation = "a|0D|0Ab"')], {"notes": "a\nb", "slot": None}),
        ("vmx", [line('ethernet0.pciSlotNumber = "1216"')], {"slot": 193, "machine": "q35"}),
        ("vmx", [("256", "2048"), line('sched.mem.lpage.enable1GPage = "TRUE"')], {"huge_pages": "1G"}),
        ("vmx", [line('sched.cpu.latencySensitivity = "high"')], {"dedicated_cores": True}),
        ("vmx", [line('sched.cpu.shares = "6000"')], {"limits": {"cpu_shares": 300}}),
        ("ovf", [in_item("front", config("slotInfo.pciSlotNumber", "160"))], {"slot": 160}),
        ("ovf", [system("<DeleteProtected>true</DeleteProtected>")], {"protected": True}),
        ("ovf", [system("<MaxMemorySizeMb>1024</MaxMemorySizeMb>")], {"memory_max_mib": 1024}),
        (
            "ovf",
            [system("<AnnotationSection><Annotation>a</Annotation></AnnotationSection>")],
            {"notes": "a"},
        ),
        ("ovf", [box("<CPU executionCap='40'/>")], {"limits": {"cpu_pct": 80}}),
        ("xml", [domain("<maxMemory unit='GiB'>2</maxMemory>")], {"cpu_max": 4, "memory_max_mib": 2048}),
        (
            "xml",
            [domain("<memoryBacking><hugepages/></memoryBacking>")],
            {"huge_pages": "2M", "cpu_max": None},
        ),
        ("xml", [domain(f"<cputune>{PINS.format(5)}</cputune>")], {"dedicated_cores": True}),
        ("xml", [domain(f"<cputune>{PINS.format('4-7')}</cputune>")], {"dedicated_cores": None}),
        ("xml", [domain("<cputune><quota>25000</quota></cputune>")], {"limits": {"cpu_pct": 50}}),
        ("xml", [("(?=</interface>)", BANDWIDTH)], {"limits": {"network_mbps": 17}}),
        (
            "xml",
            [("(?=</disk>)", "<iotune><total_iops_sec>70</total_iops_sec></iotune>")],
            {"limits": {"disk_iops": 70}},
        ),
        ("xml", [("q35", "i440fx"), ("(?<='front'/>)", "<address bus='0x00' slot='0x0a'/>")], {"slot": 10}),
    ],
)
def test_settings_with_a_key_are_carried_over(kind: str, edits: list[Edit], keys: dict[str, Any]) -> None:
    found = imported(kind, *edits)
    written = tomllib.loads(found.text)["ve"] | found.vm
    assert {key: written.get(key) for key in keys} == keys

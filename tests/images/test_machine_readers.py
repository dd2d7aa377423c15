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
    written = convert(machine, "web", "web", {"": lan} if lan else {}).text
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
        assert said in imported("conf", ("order=.*", f"order={order}")).text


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
    assert "guestinfo.a b@c[0], annotation, b.c" in " ".join(imported("vmx", line(odd)).text.split("\n# "))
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

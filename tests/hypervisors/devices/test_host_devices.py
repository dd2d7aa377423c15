"""Classes and assignment of a host's devices."""

import shutil
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

import pytest

from lucos.api.requests import AddDevices, RemoveDevices
from lucos.common.errors import OperationFailed, Refused
from lucos.hosts.devices import judge_devices
from lucos.hypervisors.devices import assignment
from lucos.hypervisors.devices.assignment import HostDevices
from lucos.hypervisors.devices.discovery import discover, has_iommu
from lucos.hypervisors.devices.survey import Holder
from lucos.hypervisors.libvirt.xml.domain import domain_xml
from lucos.hypervisors.libvirt.xml.hostdevs import hostdev_sources, with_hostdevs
from lucos.model import Hardware, VmSpec
from support.devices.sysfs import AUDIO, GPU, NIC, NVME, XHCI, Sysfs, put


def vm(count=1, **fields):
    return VmSpec("ve.vm", ve="ve", cpu=1, memory_mib=128, image="mini", devices=(("x", count),), **fields)


class Host(Sysfs):
    def __init__(self, root):
        super().__init__(root)
        self.devices, self.domains = HostDevices(root, root), {}

    def add(self, *names, name="x", **options):
        self.devices.add(self.domains.copy, AddDevices(name, names, **options))

    def start(self, count=1):
        with self.devices.assigned(self.domains.copy, vm(count)) as devices:
            self.domains |= {it.source: Holder("ve.vm") for it in devices}
        return [it.address[5:] for it in devices]

    def detached(self):
        return {it.address[5:] for it in discover(self.root) if it.is_detached}

    def reboot(self):
        for file in self.sys.glob("bus/pci/devices/*/driver_override"):
            file.unlink()
        self.devices = HostDevices(self.root, self.root)

    def members(self):
        rows = self.devices.rows(self.domains.copy)
        return {it.address.removeprefix("0000:"): it.problem for it in rows if it.device_class}

    def findings(self):
        found = judge_devices("h1", self.devices.rows(dict, only_members=True), iommu=has_iommu(self.root))
        return [(it.check, it.status) for it in found]


@pytest.fixture
def host(tmp_path):
    return Host(tmp_path)


def test_a_group_counts_once_goes_whole_and_is_reset_for_each_vm(host):
    gpu, audio = host.pci("01:00.0", GPU, 1), host.pci("01:00.1", AUDIO, 1)
    host.add(GPU)
    for _ in range(2):
        host.domains.clear()
        put(gpu, reset="")
        assert host.start() == ["01:00.0", "01:00.1"]
        assert (gpu / "reset").read_text() == "1"
    assert (audio / "driver_override").read_text() == "vfio-pci\n"
    host.devices = HostDevices(host.root, host.root)
    with pytest.raises(Refused, match=r"0 free; 0000:01:00.0 is used by ve.vm"):
        host.start()
    assert host.devices.counts == {"device:x": 1}
    with pytest.raises(Refused, match="in the class x already"):
        host.add(AUDIO, name="y")
    with pytest.raises(Refused, match="is used by"):
        host.devices.remove(host.domains.copy, RemoveDevices("x"))
    host.devices.remove(dict, RemoveDevices("x"))
    assert (host.devices.counts, (audio / "driver_override").read_text()) == ({}, "\n")


def test_another_card_in_the_group_must_be_named(host):
    host.pci("01:00.0", GPU, 1)
    host.add(GPU)
    host.pci("02:00.0", NVME, 2, group=1)
    with pytest.raises(Refused, match="other devices in its IOMMU group"):
        host.start()
    with pytest.raises(Refused, match="shares its IOMMU group with 0000:02"):
        host.add(GPU)
    host.add(GPU, NVME)
    assert host.start() == ["01:00.0", "02:00.0"]


def test_simultaneous_starts_get_different_devices_and_failed_ones_keep_none(host):
    for port in range(1, 5):
        host.pci(f"0{port}:00.0", GPU, port, numa_node=int(port != 2))
    host.add(GPU)
    with ExitStack() as starts, ThreadPoolExecutor(4) as pool:
        given = pool.map(starts.enter_context, [host.devices.assigned(dict, vm()) for _ in range(4)])
        assert len({device.address for (device,) in given}) == 4
    assert host.start(2) == ["01:00.0", "03:00.0"], "from one NUMA node"


def test_a_start_waits_for_a_stopping_vm_and_other_vms_reduce_the_count(host):
    address = host.pci("01:00.0", GPU, 1).name
    host.add(GPU)
    stopping = iter([{address: Holder("old.vm", stopping=True)}])
    with host.devices.assigned(lambda: next(stopping, {}), vm()) as devices:
        assert devices
    host.devices.refresh(lambda: {address: Holder("other", managed=False)})
    assert host.devices.counts == {"device:x": 0}


def test_a_device_whose_reset_fails_is_left_out_until_it_is_added_again(host):
    reset = host.pci("01:00.0", GPU, 1) / "reset"
    reset.unlink()
    host.pci("02:00.0", GPU, 2)
    with pytest.raises(Refused, match="cannot be reset"):
        host.add(GPU)
    assert not host.members()
    reset.mkdir()
    host.add(GPU)
    assert (host.start(), host.devices.counts) == (["02:00.0"], {"device:x": 1})
    assert host.findings() == [("iommu", "ok"), ("passthrough", "warning")]
    reset.rmdir()
    host.add(GPU, allow_no_reset=True)
    assert host.start() == ["01:00.0"]


def test_a_replugged_usb_device_stays_with_its_vm(host):
    key = host.usb(host.pci("01:00.0", XHCI, 1), "1-1", serial="key")
    put(key, busnum=1, devnum=2)
    host.add("1-1")
    host.domains["001/002"] = Holder("other.vm")
    host.devices.refresh(host.domains.copy)
    for number in (3, 4):
        put(key, devnum=number)
        with pytest.raises(Refused, match=r"1-1 is used by other\.vm"):
            host.start()
    assert [it.vm for it in host.devices.rows(dict, only_members=True)] == [""]


@pytest.mark.parametrize(
    ("serial", "product", "seen"),
    [
        ("A50285BI", "modem", "before"),
        ("A50285BI", "modem", "later"),
        ("", "modem", "later"),
        ("A50285BI", "scale", "never"),
        ("0123456789ABCDEF", "modem", "never"),
    ],
)
def test_a_twin_does_not_take_the_place_of_an_unplugged_device(host, serial, product, seen):
    def plug(*ports):
        host.unplug_all()
        controller = host.pci("01:00.0", XHCI, 1)
        for port in ports:
            host.usb(controller, f"1-{port}", serial=serial, product="modem" if port == 4 else product)
        host.reboot()
        return host.members()

    plug(*((3, 4) if seen == "before" else (4,)))
    host.add("1-4")
    if seen == "later":
        plug(3, 4)
    assert plug(3) == {"1-4": "is missing"}
    assert plug(3, 4) == {"1-4": ""}


def test_a_drive_with_the_same_serial_number_stays_with_the_host(host):
    for port in (1, 2):
        put(host.pci(f"0{port}:00.0", NVME, port) / "nvme/nvme0", serial="cheap")
    host.add("01:00.0")
    host.unplug_all()
    put(host.pci("02:00.0", NVME, 2) / "nvme/nvme0", serial="cheap")
    host.devices.refresh(dict)
    assert (host.members(), host.detached()) == ({"01:00.0": "is missing"}, set())


def test_devices_are_recognised_at_other_addresses(host):
    def plug(gpu, drive, twin, nic, bus):
        host.unplug_all()
        host.pci(f"{bus}{gpu}:00.0", GPU, gpu)
        put(host.pci(f"{bus}{drive}:00.0", NVME, drive) / "nvme/nvme0", serial="for VMs")
        put(host.pci(f"{bus}{twin}:00.0", NVME, twin) / "nvme/nvme1", serial="of the host")
        capabilities = bytes.fromhex("01004110 03000100 1122334455667788")
        (host.pci(f"{bus}{nic}:00.0", NIC, nic) / "config").write_bytes(bytes(256) + capabilities)
        host.usb(host.pci(f"{bus}8:00.0", XHCI, 8), f"{bus}-{gpu}", serial="key")
        host.pci(f"{bus}9:00.0", XHCI, 9)

    plug(1, 2, 3, 4, bus=1)
    host.add(GPU, "12:00.0", NIC, "19:00.0", "1-1")
    plug(4, 3, 2, 1, bus=2)
    expected = dict.fromkeys(["24:00.0", "23:00.0", "21:00.0", "29:00.0", "2-4"], "")
    assert host.members() == expected
    drive = host.sys / "bus/pci/devices/0000:23:00.0"
    put(drive, driver_override="vfio-pci")
    put(drive / "nvme/nvme0", serial="another drive")
    assert host.members() == expected
    put(drive, driver_override="")
    assert host.members()["23:00.0"] == "is missing"
    with pytest.raises(Refused, match="connects the USB device 2-4"):
        host.add("28:00.0")


@pytest.mark.parametrize(
    ("use", "why"),
    [
        ({"flags": "0x1003"}, "is up"),
        ({"master": Path("../bond0")}, "is a port of bond0"),
        ({"upper_vlan7": Path("../vlan7")}, "carries vlan7"),
    ],
)
def test_a_nic_of_the_host_blocks_its_group_also_behind_usb(host, use, why):
    host.pci("01:00.0", GPU, 1)
    interface = host.child(host.usb(host.pci("01:00.2", XHCI, 1), "1-1"), "net", "eth0", flags="0x1002")
    host.add(GPU)
    host.reboot()
    put(interface, **use)
    host.devices.refresh(dict)
    with pytest.raises(Refused, match=f"01:00.2, which is used by the host: eth0 {why}"):
        host.start()
    assert not host.detached()


def test_devices_are_detached_when_added_and_at_boot_unless_they_may_be_the_host_s(host):
    host.pci("01:00.0", GPU, 1)
    host.pci("01:00.2", XHCI, 1)
    put(host.pci("02:00.0", NVME, 2) / "nvme/nvme0", serial="for VMs")
    _, swapped, unprobed = (
        host.child(host.pci(f"0{n}:00.0", NIC, n), "net", f"eth{n}", flags="0", addr_assign_type=0, address=n)
        for n in (3, 4, 5)
    )
    host.pci("06:00.0", XHCI, 6)
    host.add(GPU, NVME, NIC, XHCI)
    assert len(host.detached()) == 7
    host.reboot()
    put(swapped, address="of the host, and not up yet")
    (host.sys / "class/net" / unprobed.name).unlink()
    assert host.devices.claim_at_boot(only_gpus=True) == []
    assert host.detached() == {"01:00.0", "01:00.2"}
    assert host.devices.claim_at_boot(only_gpus=False) == []
    assert host.detached() == {"01:00.0", "01:00.2", "02:00.0", "03:00.0"}
    assert "other MAC addresses" in host.members()["04:00.0"]
    host.add("03:00.0", "04:00.0")
    host.reboot()
    host.devices.refresh(dict)
    assert {"03:00.0", "04:00.0"} <= host.detached()


def test_a_missing_drive_is_not_mistaken_for_the_one_that_took_its_slot(host):
    for port, name in enumerate("xy", 1):
        put(host.pci(f"0{port}:00.0", NVME, port) / "nvme/nvme0", serial=name)
        host.add(f"0{port}:00.0", name=name)
    host.unplug_all()
    put(host.pci("01:00.0", NVME, 1) / "nvme/nvme0", serial="y")
    host.devices.refresh(dict)
    assert (host.detached(), host.devices.counts) == ({"01:00.0"}, {"device:x": 0, "device:y": 1})


@pytest.mark.parametrize("use", ["", "fstab", "open", "another drive", "dm-crypt", "another serial"])
def test_only_idle_volumes_on_the_drives_of_a_class_are_deactivated(host, use, monkeypatch):
    drive = host.pci("01:00.0", NVME, 1)
    put(drive / "nvme/nvme0", serial="for VMs")
    block = host.child(drive, "block", "nvme0n1")
    put(host.root / "dev", **dict.fromkeys(["nvme0n1", "md127", "dm-0", "sda"], ""))
    host.add(NVME)
    host.reboot()
    array, volume = (host.child(host.sys / "devices/virtual", "block", it) for it in ("md127", "dm-0"))
    for lower, upper in ((block, array), (array, volume)):
        put(lower / "holders", **{upper.name: upper})
        put(upper / "slaves", **{lower.name: lower})
    put(array / "md")
    put(volume / "dm", uuid="CRYPT-1" if use == "dm-crypt" else "LVM-1")
    (volume / "dm/name").write_text("guest-data")
    if use == "fstab":
        put(host.root / "etc", fstab="/dev/dm-0 /srv xfs noauto")
    elif use == "open":
        put(host.root / "proc/7/fd", **{"1": Path("/dev/dm-0")})
    elif use == "another drive":
        put(array / "slaves", sda=host.child(host.sys / "devices/sata", "block", "sda"))
    elif use == "another serial":
        put(drive / "nvme/nvme0", serial="of the host")
    ran = []
    monkeypatch.setattr(assignment, "run_program", lambda *words, **_: ran.append((words[0], words[-1])))
    host.devices.claim_at_boot(only_gpus=False)
    assert ran == ([] if use else [("dmsetup", "guest-data"), ("mdadm", "/dev/md127")])


def test_a_multipath_drive_of_the_host_is_refused(host):
    host.child(host.pci("01:00.0", NVME, 1), "block", "nvme0c1n1")
    put(host.child(host.sys / "devices/virtual", "block", "nvme0n1") / "nvme0n1p1", partition=1)
    with pytest.raises(Refused, match="nvme0n1 cannot be checked"):
        host.add(NVME)
    put(host.root / "dev", nvme0n1="", nvme0n1p1="")
    put(host.root / "dev/disk/by-uuid", ab12=Path("../../nvme0n1p1"))
    put(host.root / "etc", fstab='UUID="ab12" /srv xfs nofail')
    with pytest.raises(Refused, match="nvme0n1p1 is in /etc/fstab"):
        host.add(NVME)
    put(host.root / "etc", fstab="#UUID=ab12 /srv xfs nofail")
    host.add(NVME)
    put(put(host.root / "proc/7", comm="dd") / "fd", **{"1": Path("/dev/nvme0n1")})
    assert host.members() == {"01:00.0": "is used by the host: dd (pid 7) has /dev/nvme0n1 open"}


def test_virtual_functions_are_created_all_or_none_and_again_after_a_reboot(host):
    first, second = (host.pci(f"0{n}:00.0", NIC, n, sriov_totalvfs=8, driver=Path("i40e")) for n in (1, 2))
    with pytest.raises(Refused, match="supports 8"):
        host.add(NIC, vfs=9)
    (second / "sriov_numvfs").mkdir()
    with pytest.raises(OperationFailed, match="cannot set 1 virtual"):
        host.add(NIC, vfs=1)
    assert ((first / "sriov_numvfs").read_text(), host.members()) == ("0", {})
    host.add("01:00.0", vfs=1)
    (first / "sriov_numvfs").unlink()
    (second / "sriov_numvfs").rename(first / "sriov_numvfs")
    host.devices.refresh(dict)
    assert "cannot set 1 virtual" in host.members()["01:00.0"]
    (first / "sriov_numvfs").rmdir()
    host.devices.refresh(dict)
    assert (first / "sriov_numvfs").read_text() == "1"
    put(first, virtfn0=host.pci("01:10.0", NIC, 1, group=9, physfn=first))
    assert host.start() == ["01:10.0"]


def test_removed_virtual_functions_go_although_their_driver_makes_nics(host, monkeypatch):
    nic = host.pci("01:00.0", NIC, 1, sriov_totalvfs=8, driver=Path("i40e"))
    host.add(NIC, vfs=1)
    put(nic, virtfn0=(function := host.pci("01:10.0", NIC, 1, group=9, physfn=nic)))

    def probe(_device):
        put(function / "net/eth0", flags="0x1003")
        put(host.sys / "class/net", eth0=function / "net/eth0")

    monkeypatch.setattr(assignment.binding, "reattach", probe)
    host.devices.remove(dict, RemoveDevices("x"))
    assert (function / "net").exists()
    assert (nic / "sriov_numvfs").read_text() == "0"


def test_a_missing_iommu_is_an_error_only_with_a_class(host):
    gpu = host.pci("01:00.0", GPU, 1)
    host.add(GPU)
    (gpu / "iommu_group").unlink()
    shutil.rmtree(host.sys / "kernel")
    assert host.findings() == [("iommu", "error")]
    host.devices.remove(dict, RemoveDevices("x"))
    assert host.findings() == [("iommu", "ok")]
    with pytest.raises(Refused, match="has no IOMMU"):
        host.add(GPU)


@pytest.mark.parametrize("machine", ["pc", "q35"])
def test_a_domain_names_its_devices(host, machine):
    host.usb(host.pci("a1:1f.0", XHCI, 1), "3-1.2")
    uuid = "00000000-0000-4000-8000-000000000001"
    put(host.root / "proc", cpuinfo="address sizes : 46 bits physical, 48 bits virtual")
    xml = domain_xml(vm(hardware=Hardware(machine=machine)), uuid, "kvm", Path("/log"), Path("/socket"))
    xml = with_hostdevs(xml, discover(host.root))
    assert [*hostdev_sources(xml)] == ["0000:a1:1f.0", "003/009"]
    assert 'bits="46"' in xml

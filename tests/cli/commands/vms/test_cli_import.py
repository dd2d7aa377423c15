"""`luc import`: what it reads, what it lists, and that a failure leaves nothing."""

from __future__ import annotations

import gzip
import re
import tomllib
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from fake_agent import FakeAgent

from support.foreign_vms import KINDS, MACS, foreign_vm
from support.images.vzdump import vma_parts

Luc = Callable[..., Any]
Described = Callable[..., Path]
SYSTEM = b"system".ljust(2**21, b"\0")


@pytest.fixture
def described(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Described:
    monkeypatch.chdir(tmp_path)

    def write(kind: str, old: str = "", new: str = "") -> Path:
        Path("system.raw").write_bytes(SYSTEM)
        file = foreign_vm(kind, Path("old"), Path("system.raw"))
        if old:
            text, count = re.subn(old, lambda _: new, file.read_text("utf-8"))
            assert count
            file.write_text(text, "utf-8")
        return file

    return write


def refusal(luc: Luc, *words: object) -> str:
    ran = luc("import", *words)
    assert (ran.code, ran.out) == (2, "")
    assert not list(Path().glob("*.luc*"))
    assert "no image" in luc("image", "ls").out
    return str(ran.err)


@pytest.mark.parametrize("kind", KINDS)
def test_a_vm_is_imported_whole(kind: str, luc: Luc, described: Described) -> None:
    ran = luc("import", described(kind).parent, "--name", "web", "--lan", "back=office")
    assert ran.code == 0, ran.err
    text = Path("web.luc").read_text()
    ve = tomllib.loads(text)
    (vm,) = ve["vm"]
    assert (vm["cpu"], vm["memory_mib"], vm["mac"]) == (2, 256, MACS[0])
    slot = {"slot": 19} if kind == "conf" else {}
    assert vm["card"] == [{"mac": MACS[1], "lan": "office", "filter": False, **slot}]
    emulated = ("pvscsi", "vmxnet3") if kind == "vmx" else ("sata", "e1000e")
    devices = ("virtio", "virtio") if kind in ("xml", "conf") else emulated
    assert (vm["disk_bus"], vm["card_model"]) == devices
    assert "left out: CD drive" in ran.out
    assert re.search("left out: (sound|audio0)", ran.out)
    assert "novelty" in text
    for image, content in ((ve["ve"]["image"], SYSTEM), (ve["disk"][0]["image"], b"data")):
        luc("image", "export", image, f"{image}.img")
        assert Path(f"{image}.img").read_bytes().startswith(content)


def test_a_vm_without_a_disk_gets_a_file_and_no_image(luc: Luc, described: Described) -> None:
    ran = luc("import", described("conf", "virtio.: .*", ""), "--lan", "office")
    assert "it had no disk, and gets an empty one" in ran.out
    assert 'network_boot = "first"' in Path("web.luc").read_text()
    assert "no image" in luc("image", "ls").out


def test_an_imported_vm_restarts_if_asked_to(luc: Luc, described: Described) -> None:
    file = described("xml")
    assert "reliability" not in tomllib.loads(luc("import", file, "--dry-run").out)
    ve = tomllib.loads(luc("import", "--restart", file, "--dry-run").out)
    assert ve["reliability"] == {"restart": "on-failure"}


SECURE = {"firmware": "secure-boot"}
UUID = {"uuid": "00112233-4455-6677-8899-aabbccddeeff"}
SWAPPED = {"uuid": "33221100-5544-7766-8899-aabbccddeeff"}
BIOS = 'uuid.bios = "00 11 22 33 44 55 66 77-88 99 aa bb cc dd ee ff"\nvirtualHW.version = '
BOX = "<Machine><Hardware><Firmware type='EFI'/><Network><Adapter enabled='true' MACAddress='080027000001'/>"


@pytest.mark.parametrize(
    ("kind", "old", "new", "fields"),
    [
        ("vmx", "novelty", 'firmware = "efi"\nuefi.secureBoot.enabled', SECURE),
        ("vmx", "novelty", "vtpm.present", {"tpm": True}),
        ("vmx", "novelty.*", f"{BIOS}11", UUID),
        ("vmx", "novelty.*", f"{BIOS}13", SWAPPED),
        ("vmx", "debian12.*", f'windows9"\n{BIOS}11', SWAPPED),
        ("xml", "<os>", f"<uuid>{UUID['uuid'].upper()}</uuid><os>", UUID),
        ("conf", "novelty: 1", f"smbios1: uuid={UUID['uuid']}", UUID),
        ("vmx", "debian12", "windows9", {"clock": "local"}),
        ("vmx", "front", "a|0Acpu = 9|1B|22", {"cpu": 2}),
        (
            "conf",
            "novelty: 1",
            "bios: ovmf\nefidisk0: local:1,efitype=4m,pre-enrolled-keys=1",
            SECURE | {"machine": "q35"},
        ),
        ("conf", "novelty: 1", "bios: ovmf # new\ntpmstate0: local:2", {"firmware": "uefi", "tpm": True}),
        ("conf", "boot: .*", "scsihw: virtio-scsi-single\nscsi0: a:b", {"disk_bus": "scsi"}),
        ("conf", "=00:50", "=FE:50", {"card": [{"slot": 19}]}),
        ("conf", "memory: 256", "memory: current=300", {"memory_mib": 300}),
        ("xml", "<os>", "<os firmware='efi'><nvram template='OVMF_VARS_4M.ms.fd'/>", SECURE),
        ("xml", "<os>", "<os><loader secure='yes' type='pflash'/>", {"firmware": "uefi"}),
        ("xml", "KiB'>262144", "GB'>1", {"memory_mib": 954}),
        ("ovf", r"2\^20", "2^30", {"memory_mib": 262144}),
        (
            "ovf",
            "novelty",
            'firmware" v:value="efi"/><v:Config v:key="bootOptions.efiSecureBootEnabled',
            SECURE,
        ),
        (
            "ovf",
            "(?=</VirtualSystem)",
            f"{BOX}</Network></Hardware></Machine>",
            {"firmware": "uefi", "mac": "08:00:27:00:00:01"},
        ),
    ],
)
def test_settings(
    kind: str, old: str, new: str, fields: dict[str, object], luc: Luc, described: Described
) -> None:
    ve = tomllib.loads(luc("import", described(kind, old, new), "--dry-run").out)
    assert set(ve) == {"ve", "vm", "network", "disk"}
    assert {field: ve["vm"][0][field] for field in fields} == fields


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16", "windows-1252"])
def test_a_folder_from_windows(encoding: str, luc: Luc, described: Described) -> None:
    file = described("vmx", "system.vmdk", "D:\\VMs\\SYSTEM.vmdk")
    file.write_text(file.read_text("utf-8").replace("UTF-8", "windows-1252"), encoding, newline="\r\n")
    assert "imported web-cafe: 2 MiB" in luc("import", file).out


@pytest.mark.parametrize(
    ("kind", "old", "new", "said"),
    [
        ("vmx", "(?s).+", "Dear Anna", "not an OVA, OVF, .vmx"),
        ("vmx", "data.vmdk", "gone.vmdk", "its disk gone.vmdk is missing"),
        ("vmx", "data.vmdk", "my disk.vmdk", "--disk 'my disk.vmdk'=FILE"),
        ("vmx", '"2"', '"512"', "cannot run this VM: vm.cpu"),
        ("vmx", '"256"', '"1,5"', "memsize must be a whole number"),
        ("vmx", "novelty", "memsize", "line 30 gives memsize a second value"),
        ("conf", "novelty: 1", "cpulimit: 0,5", "cpulimit must be a number"),
        ("conf", "novelty: 1", "smbios1: uuid=12", "smbios1 must be a UUID"),
        ("conf", "novelty", "rootfs", "a container"),
        ("xml", "x86_64", "aarch64", "for aarch64 processors"),
        ("ovf", r"\.vmdk", ".iso", "its disk system.iso is a CD"),
        ("xml", "vms/data", "other/system", "would both be old/system.vmdk"),
        ("ovf", "(?=</Envelope)", "<VirtualSystem/>", "describes 2 VMs"),
        ("ovf", 'o:id="f1"', "", "no file for its disk d1"),
        ("ovf", "data.vmdk", "../system.raw", "outside the folder"),
    ],
)
def test_refusals(kind: str, old: str, new: str, said: str, luc: Luc, described: Described) -> None:
    assert said in refusal(luc, described(kind, old, new))


def test_a_damaged_disk_leaves_nothing_and_can_be_replaced(luc: Luc, described: Described) -> None:
    file = described("ovf")
    Path("old/web.mf").write_text("SHA1(data.vmdk)= 00\n")
    assert "differs from its SHA1 checksum" in refusal(luc, file)
    Path("old/web.mf").unlink()
    Path("old/data.vmdk").write_bytes(Path("old/data.vmdk").read_bytes()[:2048])
    assert "truncated" in refusal(luc, file)
    assert "luc image import" in refusal(luc, "system.raw")
    assert "its NICs are on: front, back" in refusal(luc, file, "--lan", "side=office")
    assert "no disk other" in refusal(luc, file, "--disk", "other=data.raw")
    assert luc("import", file, "--disk", "data.vmdk=data.raw").code == 0


def test_long_names_get_data_disks_of_their_own(luc: Luc, described: Described) -> None:
    file, long = described("vmx"), "-of-the-head-office-"
    names = (f"mail{long}a{long}1", f"web{long}a{long}1", f"web{long}b{long}1", f"web{long}b{long}2")
    texts = (luc("import", file, "--dry-run", "--name", name).out for name in names)
    disks = [tomllib.loads(text)["disk"][0]["name"] for text in texts]
    assert len(set(disks)) == len(names)
    assert disks[0].startswith("mail-of-the-")


def test_one_refusal_names_all_of_a_rehearsal(luc: Luc, described: Described, agent: FakeAgent) -> None:
    command = ("import", described("vmx"), "--name", "shop")
    ves, agent.answers["ves"] = agent.answers["ves"], []
    assert luc(*command).code == 0
    agent.answers["ves"] = ves
    assert luc("image", "clone", "shop-2", "shop-2+disk").code == 0
    said, *lines = luc(*command).err.strip().split("\n  ")
    assert "the data disk shop-2" in said
    assert lines == [
        "luc rm shop",
        "luc disk rm shop-2",
        "luc image rm shop",
        "luc image rm shop-2",
        "rm shop.luc",
    ]


def test_limits_of_proxmox_make_no_device_slower(luc: Luc, tmp_path: Path) -> None:
    (file := tmp_path / "100.conf").write_text(
        "memory: 256\ncpulimit: 1.1\ncpuunits: 200\nide2: none,media=cdrom\n"
        "scsi0: a:b,mbps=50,iops=900\nscsi1: a:c,mbps=70.5\n"
        "net0: virtio,rate=10\nnet1: virtio,rate=2.5\nnet2: virtio,bridge=vmbr1,link_down=1\n"
    )
    text = luc("import", file, "--dry-run").out
    limits = {"cpu_pct": 110, "cpu_shares": 200, "disk_mibps": 71, "network_mbps": 105}
    assert tomllib.loads(text)["vm"][0]["limits"] == limits
    assert "left out: iops of scsi0 (limits.disk_iops would limit scsi1, too)" in text
    assert "NIC 3 was on vmbr1 with its link down" in text
    assert "not used" not in text


def test_a_vzdump_backup_is_imported_whole_or_not_at_all(luc: Luc, described: Described) -> None:
    conf = (
        "name: shop\nbios: ovmf\nboot: order=scsi1\nmemory: 1024\nefidisk0: local-lvm:vm-7-disk-0\n"
        "scsi0: local-lvm:vm-7-disk-1\nscsi1: local:7/vm-7-disk-2.qcow2\nscsi2: big:vm-7-disk-3,backup=0\n"
        "tpmstate0: local-lvm:vm-7-disk-4,version=v2.0\n#qmdump#map:scsi0:drive-scsi0:local-lvm:raw:\n"
    )
    data = b"data" * 2**16
    devices = dict.fromkeys(("drive-efidisk0", "drive-tpmstate0-backup", "drive-scsi0"), data)
    parts = vma_parts({**devices, "drive-scsi1": SYSTEM}, {"qemu-server.conf": conf, "qemu-server.fw": ""})
    file = Path("vzdump-qemu-7.vma.gz")
    file.write_bytes(gzip.compress(b"".join(parts[:-1])))
    assert re.search(r"at byte [\d,]+ .* drive-\S+ lacks", refusal(luc, file))
    file.write_bytes(gzip.compress(b"".join(parts)))
    assert "luc import reads the VM" in luc("image", "import", file).err
    ran = luc("import", file)
    assert ran.code == 0, ran.err
    for left_out in ("disk scsi2, which is not in", "qemu-server.fw", "UEFI variables", "secrets in the TPM"):
        assert re.search(f"left out: .*{left_out}", ran.out)
    assert len(tomllib.loads(Path("shop.luc").read_text())["disk"]) == 1
    for image, content in (("shop", SYSTEM), ("shop-2", data)):
        luc("image", "export", image, f"{image}.img")
        assert Path(f"{image}.img").read_bytes() == content

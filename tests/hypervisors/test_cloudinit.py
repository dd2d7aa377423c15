"""The seed of a VM as its guest finds it: by its label, with mtools in the place of a mount."""

from __future__ import annotations

import subprocess
from pathlib import Path

import yaml

from lucos.disks.guest.cloud_init_seeds import seed_disk
from lucos.hypervisors.cloud_init import seed_files
from lucos.hypervisors.ssh_host_keys import host_key
from lucos.model import CloudInit, Interface, LanLink, Row, VmSpec

KEY = "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIB anna@home"
LINK = Interface(
    7,
    "02:4c:00:00:07:02",
    ("10.1.0.2/24", "fd01::2/64"),
    "10.1.0.1/24",
    hosts=(Row("web", 1, 2, "10.1.0.2"), Row("db", None, 1, "10.1.0.9")),
)


def read_seed(spec: VmSpec, folder: Path) -> dict[str, str]:
    disk = folder / "disk"
    disk.write_bytes(seed_disk(seed_files(spec), folder))
    label = subprocess.run(
        ["blkid", "-p", "-o", "value", "-s", "LABEL", disk], capture_output=True, text=True
    )
    assert label.stdout.strip().lower() == "cidata"
    subprocess.run(["mcopy", "-i", disk, "::*", folder / "."], check=True)
    disk.unlink()
    return {path.name: path.read_text() for path in folder.iterdir()}


def test_a_guest_gets_the_key_by_which_it_is_known(tmp_path: Path) -> None:
    told = CloudInit(host_seed="a secret")
    files = read_seed(VmSpec("shop.web1", "shop", "debian", cloud_init=told), tmp_path)
    (config,) = yaml.safe_load(files["vendor-data"])
    keys = yaml.safe_load(config["content"])["ssh_keys"]
    (tmp_path / "key").write_text(keys["ed25519_private"])
    (tmp_path / "key").chmod(0o600)
    known = subprocess.run(["ssh-keygen", "-y", "-f", tmp_path / "key"], capture_output=True, text=True)
    assert known.stdout.strip() == keys["ed25519_public"] == host_key("a secret", "shop.web1").public
    assert host_key("a secret", "shop.web2").public != keys["ed25519_public"]


def test_what_a_guest_reads(tmp_path: Path) -> None:
    told = CloudInit("#!/bin/sh\necho héllo\n", (KEY,), "anna")
    files = read_seed(VmSpec("shop.web1", "shop", "debian", interface=LINK, cloud_init=told), tmp_path)
    assert files["user-data"] == told.user_data
    assert yaml.safe_load(files["meta-data"]) == {
        "instance-id": "shop.web1",
        "local-hostname": "web1",
        "public-keys": [KEY],
    }
    assert yaml.safe_load(files["network-config"]) == {
        "version": 2,
        "ethernets": {
            "net0": {
                "match": {"macaddress": LINK.mac},
                "set-name": "eth0",
                "addresses": ["10.1.0.2/24", "fd01::2/64"],
                "mtu": 1450,
                "routes": [{"to": "0.0.0.0/0", "via": "10.1.0.1"}],
                "nameservers": {"addresses": ["10.1.0.1"]},
            }
        },
    }
    assert files["vendor-data"].startswith("#cloud-config-archive\n")
    config, hook, _ = yaml.safe_load(files["vendor-data"])
    assert yaml.safe_load(config["content"]) == {"user": "anna", "manage_etc_hosts": False}
    assert hook["type"] == "text/cloud-boothook"
    hosts = tmp_path / "hosts"
    hosts.write_text("127.0.0.1 localhost\n10.1.0.7 old # luc\n")
    for _ in range(2):  # each boot
        subprocess.run(["sh", "-c", hook["content"].replace("/etc/hosts", str(hosts))], check=True)
    assert [line.split()[:2] for line in hosts.read_text().splitlines()] == [
        ["127.0.0.1", "localhost"],
        ["10.1.0.2", "web1"],
        ["10.1.0.3", "web2"],
        ["10.1.0.9", "db"],
    ]


def test_a_guest_has_a_name_that_dns_knows(tmp_path: Path) -> None:
    files = read_seed(VmSpec("Shop.SQL_1.prod", "Shop", "debian", cloud_init=CloudInit()), tmp_path)
    assert yaml.safe_load(files["meta-data"])["local-hostname"] == "sql-1-prod"


def test_without_a_network(tmp_path: Path) -> None:
    """cloud-init needs user-data and meta-data files, even if they are empty."""
    files = read_seed(VmSpec("shop.db", "shop", "debian", cloud_init=CloudInit()), tmp_path)
    assert sorted(files) == ["meta-data", "user-data", "vendor-data"]
    assert files["user-data"].startswith("#cloud-config\n")


def test_a_guest_on_a_lan_reaches_the_outside_by_it() -> None:
    fixed = LanLink("office", "192.0.2.50/24", "192.0.2.1", "06:00:00:00:00:01")
    spec = VmSpec("shop.web1", "shop", "debian", interface=LINK, cloud_init=CloudInit(), lan=fixed)
    links = yaml.safe_load(seed_files(spec)["network-config"])["ethernets"]
    assert links["lan0"]["set-name"] == "eth1"
    assert links["lan0"]["addresses"] == ["192.0.2.50/24"]
    assert links["lan0"]["routes"] == [{"to": "0.0.0.0/0", "via": "192.0.2.1"}]
    assert links["net0"]["routes"][0]["metric"] > 0
    alone = VmSpec(
        "shop.web1", "shop", "debian", cloud_init=CloudInit(), lan=LanLink("office", mac=fixed.mac)
    )
    links = yaml.safe_load(seed_files(alone)["network-config"])["ethernets"]
    assert links == {"lan0": {"match": {"macaddress": fixed.mac}, "dhcp4": True, "set-name": "eth0"}}

"""NIC changes, clones and templates, checked inside the guests."""

from __future__ import annotations

import json
import re
from copy import copy

import pytest
from debian_disk import lean_disk
from guest_lab import BOOT_S, GuestLab

from lucos.lab.processes import wait_until

pytestmark = pytest.mark.lab

CLOUD = """
[cloud-init]
user_data = '''
MIME-Version: 1.0
Content-Type: multipart/mixed; boundary="cut"

--cut

#cloud-config
locale: false
hostname: intranet
fqdn: intranet.example.net
ssh_deletekeys: false
--cut

#!/bin/sh
echo ran >>/srv/once
--cut--
'''
"""
NIC = '[[vm.card]]\nlan = "lab"\naddress = "10.77.98.{}/16"\n'
DISK = '[[disk]]\nname = "{}"\nvm = "web"\nsize_gib = 1\n'
IDENTITY = "grep -h . /etc/hostname /etc/machine-id /etc/ssh/*_key.pub /sys/class/dmi/id/product_uuid"


def edit(lab, old, new):
    lab.file.write_text(lab.file.read_text().replace(old, new))
    return lab.luc("apply", "-y", str(lab.file))


def macs(lab):
    return set(lab.sh("cat /sys/class/net/e*/address").split())


def addresses(lab):
    rows = (line.split() for line in lab.sh("ip -4 -br address show scope global").splitlines())
    return {row[0]: " ".join(row[2:]) for row in rows}


@pytest.fixture
def twin(lab):
    other = copy(lab)
    other.ve = f"{lab.name}-twin"
    yield other
    lab.attempt("rm", "-y", other.ve)
    for disk in (lab.name, f"{lab.name}-{other.ve}"[:20]):
        lab.attempt("disk", "rm", "-y", disk)


def test_a_vm_with_changed_nics_migrates_resumes_and_becomes_a_template(lab: GuestLab, twin):
    main = NIC.format(1).removeprefix("[[vm.card]]\n")
    lab.run(main, image="mini", memory_mib=128, cpu=2, clock="local")
    first = macs(lab)
    edit(lab, main, main + NIC.format(2) + "[[vm.card]]\n[network]\n")
    wait_until(lambda: len(macs(lab)) > 3, BOOT_S, "the guest's probe of its new NICs", poll_s=1.0)
    added = macs(lab) - first
    assert len(added) == 3
    edit(lab, main, "")
    lab.move()
    lab.elsewhere("suspend", "resume")
    assert macs(lab) == added
    image = f"{lab.name}-base"
    lab.luc("template", lab.ve, image)
    assert f"template of {lab.ve}.web" in lab.luc("image", "ls")
    lab.luc("rm", "-y", lab.ve)
    lab.luc("launch", image, twin.ve)
    (row,) = json.loads(lab.luc("ps", twin.ve, "-o", "json"))
    assert (row["cpu"], row["memory_mib"]) == (2, 128)


def test_a_vm_gets_a_new_version_of_its_image_and_its_old_disk_back(lab: GuestLab, twin, mini):
    def mark(disk, word):
        lab.sh(f"echo {word} | dd of=/dev/{disk} bs=512 seek=2000000 conv=sync,fsync")

    def marks():
        return lab.sh(
            "for d in a b; do dd if=/dev/vd$d skip=2000000 count=1 2>/dev/null | head -c 4; done"
        ).split()

    image = lab.image(mini)
    lab.run("[network]\n" + DISK.format(lab.name), image=image, disk_gib=1, durability="replicated")
    before = macs(lab)
    mark("vda", "new")
    assert f"{image}@2" in lab.luc("template", lab.ve, image, "--as-version")
    assert "nothing to do" in lab.luc("plan", str(lab.file))
    mark("vda", "old")
    mark("vdb", "one")
    lab.luc("checkpoint", "create", lab.ve)
    text = lab.file.read_text().replace(image, f"{image}@2")
    lab.file.write_text(text.replace("disk_gib = 1", "disk_gib = 2"))
    assert "--replace-disks" in lab.attempt("apply", "-y", str(lab.file)).stderr
    print(said := lab.luc("apply", "-y", "--replace-disks", str(lab.file)))
    assert (marks(), macs(lab), int(lab.sh("cat /sys/block/vda/size"))) == (["new", "one"], before, 2**22)
    mark("vdb", "two")
    lab.luc("trash", "restore", "disk", re.search(r"restore disk (\w+)", said)[1], "-y")
    assert marks() == ["old", "two"]
    lab.luc("set", lab.ve, "--reimage", "-y")
    assert marks() == ["new", "two"]
    lab.luc("checkpoint", "restore", lab.ve, "-y")
    assert marks() == ["old", "one"]
    lab.luc("rm", "-y", lab.ve)


def test_debian_gets_new_nics_and_its_clone_a_new_identity(lab: GuestLab, twin):
    lab.run(NIC.format(1) + CLOUD + DISK.format(lab.name), image=lab.image(lean_disk()), memory_mib=384)
    identity = lab.sh(IDENTITY)
    assert identity.startswith("intranet")
    said = edit(lab, NIC.format(1), NIC.format(2) + "[network]\nuplink = true\n")
    live = addresses(lab)
    assert (live["eth0"], len(live)) == ("10.77.98.2/16", 2), said
    lab.sh("ping -c 1 -w 60 $(ip route | awk '/default/ {print $3}')")
    # Guests of earlier releases have no such files.
    lab.sh(f"echo kept >/dev/disk/by-id/virtio-{lab.name}; rm /var/lib/cloud/instance/luc-*; sync")
    lab.luc("clone", lab.ve, twin.ve, "--address", "10.77.98.9/16")

    lab.sh("sync; systemd-run --on-active=3 --timer-property=AccuracySec=1 systemctl stop qemu-guest-agent")
    while lab.attempt("exec", "web", "true").returncode == 0:
        pass
    assert "runs no qemu-guest-agent" in edit(lab, NIC.format(2), NIC.format(3))
    assert json.loads(lab.luc("ps", lab.ve, "-o", "json"))[0]["address"] == "10.77.98.2"
    lab.luc("reboot", lab.ve)

    assert set(twin.sh(IDENTITY).splitlines()).isdisjoint(identity.splitlines())
    cloned = addresses(twin)
    assert cloned["eth0"] == "10.77.98.9/16"
    assert cloned["eth1"] != live["eth1"]
    assert lab.sh(IDENTITY) == identity
    assert addresses(lab) == live | {"eth0": "10.77.98.3/16"}
    assert lab.sh("ping -q -c 1 -w 60 10.77.98.9 >&2 && cat /srv/once") == "ran"
    lab.luc("rm", "-y", lab.ve)
    lab.luc("disk", "rm", "-y", lab.name)
    assert twin.sh(f"cat /srv/once; head -c 4 /dev/disk/by-id/virtio-{lab.name}") == "ran\nkept"


def test_an_added_nic_keeps_its_predictable_name_after_a_cold_start(lab: GuestLab):
    def names(count):
        lab.sh(f"until [ $(ls /sys/class/net | grep -c ^enp) = {count} ]; do sleep 1; done")
        return set(lab.sh("cd /sys/class/net; grep -H . enp*/address").split())

    lab.run(NIC.format(1), image=lab.image(lean_disk()), memory_mib=384, machine="q35")
    first = names(1)
    edit(lab, NIC.format(1), NIC.format(1) + NIC.format(2))
    print(added := names(2) - first)
    lab.elsewhere("stop", "start")
    assert names(2) == first | added
    edit(lab, NIC.format(1), "")
    lab.elsewhere("stop", "start")
    assert names(1) == added

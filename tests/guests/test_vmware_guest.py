"""A Debian guest that knows only its old hardware runs after `luc import`."""

from __future__ import annotations

import subprocess
from collections.abc import Callable
from pathlib import Path

import pytest
from debian_disk import cached, quick_disks, tree
from guest_lab import GuestLab

from lucos.lab.network import holder_pid
from lucos.lab.processes import PATIENCE_S, wait_until

pytestmark = pytest.mark.lab

VMX = """
memSize = "384"
guestOS = "debian12-64"
firmware = "{firmware}"
scsi0.present = "TRUE"
scsi0.virtualDev = "{controller}"
scsi0:0.present = "TRUE"
scsi0:0.fileName = "system.vmdk"
ethernet0.present = "TRUE"
ethernet0.virtualDev = "vmxnet3"
ethernet0.networkName = "VM Network"
ethernet0.pciSlotNumber = "192"
ethernet1.present = "TRUE"
ethernet1.virtualDev = "vmxnet3"
ethernet1.networkName = "DMZ"
ethernet1.pciSlotNumber = "1184"
"""
BOOT_ID = "cat /proc/sys/kernel/random/boot_id"
BUSY = """while [ ! -e /run/stop ]; do
    dd if=/bin/bash of=/copy bs=64k oflag=direct && dd if=/copy bs=64k iflag=direct | cmp - /bin/bash || exit
done; touch /run/intact"""


@cached
def single_driver_initrds(work: Path, sh: Callable[..., str]) -> None:
    """One for each disk driver. Debian's udev names the NICs, and the address is bound to such a name."""
    (work / "interfaces").write_text("iface ens192 inet static\naddress 192.0.2.77\nnetmask 255.255.255.0\n")
    (work / "init").write_text("""#!/busybox sh
        for module in /*.ko; do /busybox insmod $module; done
        /busybox mkdir -p /dev /proc /root /var/run
        /busybox mount -t proc proc /proc
        /busybox mount -t devtmpfs dev /dev
        until mount -t ext4 /dev/sd?2 /root; do sleep 1; done
        cd /root
        for each in devtmpfs:dev proc:proc tmpfs:run sysfs:sys; do mount -t ${each%:*} none ${each#*:}; done
        export PATH=/usr/sbin:/usr/bin SYSTEMD_IGNORE_CHROOT=1
        cp /busybox /interfaces run
        chroot . /bin/sh -c 'modprobe -a virtio_pci virtio_console; /lib/systemd/systemd-udevd -d
            modprobe vmxnet3; udevadm settle; mkdir -p /etc/network/if-pre-up.d /etc/network/if-up.d
            mkdir -p /run/network; /run/busybox ifup -i /run/interfaces ens192
            qemu-ga --path /dev/vport*p2' &
        until [ -e /dev/vport*p1 ]; do sleep 1; done
        exec <>$(echo /dev/vport*p1) >&0
        until [ "$order" = poweroff ]; do read -r order && echo ok || sleep 1; done
        poweroff -f""")
    sh(f"""mkdir made; cp /bin/busybox .; chmod +x init
        for driver in vmw_pvscsi mptsas ahci; do
            modprobe -d {tree()} -S $(ls {tree()}/lib/modules) -aD crc32c_generic ext4 sd_mod $driver |
                awk '$1 == "insmod" && !seen[$2]++ {{ print $2, 100 + NR ".ko" }}' | xargs -L 1 cp
            ls init interfaces busybox *.ko | cpio -o -H newc >made/$driver
            rm *.ko
        done""")


def answers(lab: GuestLab) -> bool:
    """Pings from h1, which is on the lab's LAN."""
    own = "192.0.2.1/24 dev eth0"
    ping = f"ip address add {own}; trap 'ip address del {own}' EXIT; busybox ping -c1 -W2 192.0.2.77"
    inside = ["nsenter", f"--net=/proc/{holder_pid(lab.name, 'h1')}/ns/net"]
    return subprocess.run([*inside, "sh", "-ec", ping]).returncode == 0


@pytest.mark.parametrize(
    ("firmware", "controller", "driver"),
    [("bios", "pvscsi", "vmw_pvscsi"), ("bios", "lsisas1068", "mptsas"), ("uefi", "pvscsi", "ahci")],
)
def test_it_boots_answers_at_its_static_address_and_migrates(
    firmware: str,
    controller: str,
    driver: str,
    lab: GuestLab,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.chdir(tmp_path)
    Path("old.vmx").write_text(VMX.format(firmware=firmware.removeprefix("u"), controller=controller))
    make = f"""cp {quick_disks() / firmware} raw
        mcopy -o -i raw@@1M {single_driver_initrds() / driver} ::quick
        qemu-img convert -f raw -O vmdk raw system.vmdk; rm raw"""
    subprocess.run(["sh", "-ec", make], check=True)
    lab.ve = f"{lab.name}-{driver}"
    said = lab.luc("import", "old.vmx", "--name", lab.ve, "--lan", "lab")
    Path("system.vmdk").unlink()
    assert ("needs ahci in its initramfs" in said) == (firmware == "uefi")
    lab.luc("run", f"{lab.ve}.luc")
    assert lab.sh("ls /sys/class/net").split() == ["ens161", "ens192", "lo"]
    wait_until(lambda: answers(lab), PATIENCE_S, "an answer")

    lab.sh(f"({BUSY}) </dev/null >/dev/null 2>&1 &")
    for _ in range(2):
        lab.luc("migrate", lab.ve, "h2" if lab.host == "h1" else "h1")
        wait_until(lambda: answers(lab), PATIENCE_S, "an answer from the other host")
    lab.sh("touch /run/stop")
    wait_until(lambda: "intact" in lab.sh("ls /run"), PATIENCE_S, "the last comparison")

    boot = lab.sh(BOOT_ID)
    lab.luc("checkpoint", lab.ve, "--memory")
    lab.luc("restore", "-y", lab.ve)
    assert lab.sh(BOOT_ID) == boot
    lab.luc("set", lab.ve, "--nic", "2,lan=lab", "--add-nic", "lab")
    wait_until(lambda: len(lab.sh("ls /sys/class/net").split()) == 4, PATIENCE_S, "the new NIC")
    assert {"ens161", "ens192"} < {*lab.sh("udevadm settle; ls /sys/class/net").split()}

    disks = (f"--disk={lab.name}-{driver[0]}{number}=1g" for number in range(2))
    assert "has no hotplug" in lab.luc("set", lab.ve, *disks)
    lab.luc("reboot", lab.ve)
    wait_until(lambda: "sdc" in lab.sh("ls /sys/block"), PATIENCE_S, "the new disks")
    wait_until(lambda: answers(lab), PATIENCE_S, "the last answer")

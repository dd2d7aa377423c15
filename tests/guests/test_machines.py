"""Debian boots on each kind of machine, and moves, sleeps and is restored there."""

from __future__ import annotations

import re
import subprocess
from pathlib import Path

import pytest
from debian_disk import installer_iso, quick_disks
from guest_lab import BOOT_S, GuestLab

from lucos.lab.processes import run, wait_until
from lucos.lab.record import data_dir

pytestmark = pytest.mark.lab

SECURE_BOOT = "od -An -j4 -tu1 /sys/firmware/efi/efivars/SecureBoot-*"
DRIVERS = "ls -l /sys/class/net/e*/device/driver; lsblk -dno TRAN,SUBSYSTEMS"
SEAL = """cd /run && export TPM2TOOLS_TCTI=device:/dev/tpmrm0 && tpm2_createprimary -G ecc -c parent &&
    echo sesame | tpm2_create -C parent -i- -c sealed && tpm2_evictcontrol -c sealed 0x81000007"""
UNSEAL = "tpm2_unseal -T device:/dev/tpmrm0 -c 0x81000007"
BOOT_ID = "cat /proc/sys/kernel/random/boot_id"


def live_through(lab: GuestLab, question: str) -> None:
    """The guest gives the same answer after each step, without another boot."""
    question = f"echo 1 >/proc/sys/vm/drop_caches && cat /note && {BOOT_ID} && {question}"
    answer = lab.sh(f"echo before >/note && sync && {question}")
    lab.move()
    assert lab.sh(question) == answer
    lab.luc("suspend", lab.ve)
    lab.luc("resume", lab.ve)
    assert lab.sh(question) == answer
    lab.luc("checkpoint", lab.ve, "--memory")
    lab.sh("echo after >/note && sync")
    lab.luc("restore", "-y", lab.ve)
    assert lab.sh(question) == answer


def test_bios_with_cds(lab: GuestLab, tmp_path: Path) -> None:
    """The disk has a system, so the VM does not boot from its CD."""
    lab.run(image=lab.image(quick_disks() / "bios"), memory_mib=256, cdrom=lab.image(installer_iso()))
    assert (
        lab.sh("test ! -e /sys/firmware/efi && cat /sys/class/misc/hw_random/rng_current") == "virtio_rng.0"
    )
    (tmp_path / "cd").mkdir()
    run(["xorriso", "-as", "mkisofs", "-V", "DRIVERS", "-o", f"{tmp_path}/drivers.iso", f"{tmp_path}/cd"])
    drivers = lab.image(tmp_path / "drivers.iso")
    lab.luc("cdrom", "insert", "web", drivers, "--drive", "2")
    # Without udev, the guest notices a new CD only when it tries to read.
    lab.sh("for cd in /dev/sr*; do head -c 1 $cd || head -c 1 $cd || head -c 1 $cd; done >/dev/null")
    labels = "for cd in /dev/sr*; do blkid -p -o value -s LABEL $cd; done | sort"
    assert lab.sh(labels).split() == ["DRIVERS", "INSTALLER"]
    live_through(lab, labels)
    lab.sh("modprobe isofs; mount -r LABEL=INSTALLER /mnt")  # which locks the drive
    lab.luc("cdrom", "eject", "web")
    assert lab.sh(f"umount /mnt; {labels}") == "DRIVERS"
    lab.luc("image", "rm", "-y", drivers)
    lab.move()


def test_memory_that_a_guest_frees_goes_back_to_its_host(lab: GuestLab, mini: Path) -> None:
    def used_mib() -> float:
        return int(lab.virsh("dommemstat").partition("rss ")[2].split()[0]) / 1024

    lab.run(image="mini", memory_mib=1024)
    lab.sh("mkdir /big && mount -t tmpfs none /big && dd if=/dev/zero of=/big/file bs=1M count=300")
    full_mib = used_mib()
    lab.sh("rm /big/file")
    wait_until(lambda: used_mib() < full_mib - 200, BOOT_S, "less memory", poll_s=1.0)


def test_uefi_with_scsi(lab: GuestLab) -> None:
    lab.run(image=lab.image(quick_disks() / "uefi"), memory_mib=384, disk_bus="scsi")
    assert "block:scsi:virtio" in lab.sh("lsblk -dno SUBSYSTEMS")
    lab.sh("efibootmgr --create-only --label mine")
    live_through(lab, "efibootmgr")
    lab.elsewhere("kill -y", "start")
    assert "mine" in lab.sh("efibootmgr")


def test_secure_boot_with_a_tpm(lab: GuestLab) -> None:
    lab.run(image=lab.image(quick_disks() / "uefi"), memory_mib=384, firmware="secure-boot", tpm=True)
    lab.sh(f"{SEAL} && efibootmgr --create-only -b 7777 --disk /dev/vda --label mine")
    question = f"{SECURE_BOOT} && {UNSEAL} && efibootmgr | grep -o mine"
    live_through(lab, question)
    lab.elsewhere("stop", "start")
    assert lab.sh(question).split() == ["1", "sesame", "mine"]
    lab.luc("checkpoint", lab.ve)
    lab.sh(f"tpm2_clear -T device:/dev/tpmrm0 && ! {UNSEAL} && efibootmgr --delete-bootnum --bootnum 7777")
    lab.luc("restore", "-y", lab.ve)
    assert lab.sh(question).split() == ["1", "sesame", "mine"]
    lab.luc("rm", "-y", lab.ve)
    lab.luc("trash", "purge", "-y")  # the files stay with the disk
    files = ("*/var/lib/libvirt/swtpm/*", "*/var/lib/libvirt/qemu/nvram/*")
    wait_until(lambda: not any([*data_dir(lab.name).glob(it)] for it in files), 30.0, "their deletion")


def test_sata_and_e1000e_only(lab: GuestLab) -> None:
    network = '[network]\nsubnet = "10.9.0.0/24"\nuplink = true\n'
    lab.run(
        network, image=lab.image(quick_disks() / "bios"), memory_mib=256, disk_bus="sata", card_model="e1000e"
    )
    drivers = lab.sh(f"modprobe e1000e; {DRIVERS}")
    assert re.findall("e1000e|sata|virtio", drivers) == ["e1000e", "sata"]
    lab.sh("cd /sys/class/net; ip link set e* up; ip address add 10.9.0.2/24 dev e*")
    live_through(lab, "until ping -c 1 10.9.0.1 >/dev/null; do :; done")


def test_sata_disks_and_the_nic_stay_when_a_controller_is_added(lab: GuestLab, tmp_path: Path) -> None:
    def disks(names: str) -> str:
        return "".join(f'[[disk]]\nname = "{lab.name}{it}"\nvm = "web"\nsize_gib = 1\n' for it in names)

    def places(count: int) -> set[str]:
        lab.sh(f"until [ $(ls /sys/block | grep -c sd) = {count} ]; do sleep 1; done")
        port = "$(realpath $d | grep -o '0000:[^/]*/ata' | tr -d /) $(cat $d/../../../ata_port/*/port_no)"
        listed = lab.sh(f"for d in /sys/block/sd*/device; do echo {port} $(cat $d/wwid); done")
        return {*listed.splitlines(), lab.sh("grep -l 0x0200 /sys/bus/pci/devices/*/class")}

    # Linux probes SATA disks in parallel, so any of them may be sda.
    script = f"""cp {quick_disks()}/bios any-root
        mcopy -i any-root@@1M ::quick . && sed -i 's,/dev/?da2,/dev/?d?2,' quick
        mcopy -o -i any-root@@1M quick ::"""
    subprocess.run(["sh", "-ec", script], cwd=tmp_path, check=True)
    lab.run(
        "[network]\n" + disks("ab"), image=lab.image(tmp_path / "any-root"), memory_mib=256, disk_bus="sata"
    )
    before = places(3)
    lab.file.write_text(lab.file.read_text().replace(disks("ab"), disks("cba")))
    lab.luc("apply", "-y", str(lab.file))
    lab.luc("reboot", lab.ve)
    print(after := places(4))
    assert after > before
    lab.move()


def test_the_installer_asks_its_first_question(lab: GuestLab) -> None:
    def shows(text: str) -> None:
        def screen() -> bytes:
            cells = lab.virsh("qemu-monitor-command", "--hmp", "xp /16384xh 0xb8000")  # VGA's text memory
            return bytes.fromhex("".join(re.findall(r" 0x..(..)\b", cells)))

        wait_until(lambda: text.encode() in screen(), BOOT_S, f"{text} on the screen", poll_s=5.0)

    lab.run(cdrom=lab.image(installer_iso()), disk_gib=20, memory_mib=832)
    shows("Select a language")
    lab.move()
    lab.luc("suspend", lab.ve)
    lab.luc("resume", lab.ve)
    lab.luc("checkpoint", lab.ve, "--memory")
    lab.virsh("send-key", "KEY_ENTER")
    shows("Select your location")
    lab.luc("restore", "-y", lab.ve)
    shows("Select a language")
    assert str(20 << 30) in lab.virsh("domblkinfo", "vda")

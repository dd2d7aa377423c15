"""What Windows needs from its machine, as Debian sees it."""

from __future__ import annotations

import subprocess
from pathlib import Path

import pytest
from debian_disk import quick_disks
from guest_lab import BOOT_S, GuestLab

from lucos.images.uefi import FIRMWARE_FILES, variables_of, with_variables
from lucos.lab.processes import wait_until
from lucos.lab.record import read_record

pytestmark = pytest.mark.lab

FORKS = "dmesg | grep 'virtual machine fork' | wc -l"
CAS = {
    "KEK": {"Corporation KEK CA 2011", "Corporation KEK 2K CA 2023"},
    "db": {
        "Production PCA 2011",
        "Corporation UEFI CA 2011",
        "Windows UEFI CA 2023",
        "Microsoft UEFI CA 2023",
    },
}
# The indices are those of ConIn, ConOut and BootServices in the system table, and of Stall.
CD_LOADER = """
typedef long (*Method)();
long start(void *image, Method **system) {
    Method *in = system[6], *out = system[8];
    int key;
    in[0](in, 0);
    out[1](out, u"Press any key to boot from CD or DVD");
    for (int second = 0; second < 5; second++) {
        out[1](out, u".");
        system[12][31](1000000L);
        if (!in[1](in, &key)) for (out[1](out, u"Setup runs");;) __asm__("hlt");
    }
    return out[1](out, u"Setup is skipped");
}
"""


def test_the_kernel_sees_a_new_generation_only_after_a_restore(lab: GuestLab) -> None:
    lab.run(image=lab.image(quick_disks() / "bios"), memory_mib=256)
    assert "(supports S0 S5)" in lab.sh("head -c 1 /dev/random >/dev/null; dmesg | grep supports")
    first = lab.generation_id()
    lab.move()
    lab.luc("suspend", lab.ve)
    lab.luc("resume", lab.ve)
    lab.elsewhere("suspend", "resume")
    assert (lab.sh(FORKS), lab.generation_id()) == ("0", first)

    lab.luc("checkpoint", lab.ve, "--memory")
    lab.luc("restore", "-y", lab.ve)
    wait_until(lambda: lab.sh(FORKS) == "1", 60.0, "the kernel's notice", poll_s=1.0)
    assert (second := lab.generation_id()) != first
    lab.elsewhere("stop", "start")
    assert lab.generation_id() == second


def test_each_clone_has_its_own_generation(lab: GuestLab, mini: Path) -> None:
    lab.run(image="mini")
    lab.sh("true")
    original = lab.generation_id()
    lab.luc("clone", lab.ve, copy := f"{lab.ve}-copy")
    cloned = lab.generation_id(f"{copy}.{copy}")
    lab.luc("rm", "-y", copy)
    assert cloned != original


def test_the_agent_reboots_and_stops_a_guest_that_ignores_its_button(lab: GuestLab) -> None:
    lab.run(image=lab.image(quick_disks() / "bios"), memory_mib=256, shutdown_timeout_s=90)
    script = "sync; case $* in *-r*) echo b;; *) echo o;; esac >/proc/sysrq-trigger"
    lab.sh(
        f"cd /sbin; rm -f shutdown poweroff reboot; echo '#!/bin/sh\n{script}' >shutdown; chmod +x shutdown"
    )
    lab.virsh("detach-device-alias", "channel0")  # the mini guest's port
    lab.sh("touch /run/first")
    lab.luc("reboot", lab.ve)
    lab.sh("test ! -e /run/first")
    lab.virsh("domfsfreeze")
    assert "cut" not in lab.luc("stop", lab.ve)


def test_new_and_older_vms_trust_both_generations_of_cas(lab: GuestLab) -> None:
    def trusted() -> dict[str, set[str]]:
        read = "cat /sys/firmware/efi/efivars/{}-* | tr -cd '[:print:]'"
        texts = {name: lab.sh(read.format(name)) for name in CAS}
        return {name: {ca for ca in CAS[name] if ca in texts[name]} for name in CAS}

    lab.run(image=lab.image(quick_disks() / "uefi"), memory_mib=384, firmware="secure-boot")
    assert trusted() == CAS
    lab.sh("efibootmgr --create-only -b 7777 --disk /dev/vda --label mine")
    folder = read_record(lab.name).host(lab.host).root_dir / "var/lib/libvirt/qemu/nvram"
    file = folder / f"{lab.virsh('domuuid').strip()}.secure-boot"
    packaged = variables_of(FIRMWARE_FILES["secure-boot"][1].read_bytes())
    keys = {key: it for key, it in packaged.items() if key[1].decode("utf-16-le")[:-1] in CAS}
    file.write_bytes(with_variables(store := file.read_bytes(), variables_of(store) | keys))
    lab.luc("stop", lab.ve)
    lab.luc("start", lab.ve)
    assert "2023" not in str(trusted())

    lab.luc("set", f"{lab.ve}.web", "--enroll-2023-cas")
    lab.luc("reboot", lab.ve)
    assert trusted() == CAS
    assert (
        lab.sh("efibootmgr | grep -q mine && od -An -j4 -tu1 /sys/firmware/efi/efivars/SecureBoot-*") == "1"
    )


def test_a_cd_that_waits_for_a_key_gets_one(lab: GuestLab, tmp_path: Path) -> None:
    (tmp_path / "loader.c").write_text(CD_LOADER)
    script = """mkdir -p cd EFI/BOOT
        gcc -c -std=gnu17 -mabi=ms -fpie -fno-ident -fno-asynchronous-unwind-tables loader.c
        ld -m i386pep --subsystem 10 -s -e start -o EFI/BOOT/BOOTX64.EFI loader.o
        mformat -C -f 1440 -i cd/efi.img
        mcopy -s -i cd/efi.img EFI ::
        xorriso -as mkisofs -e efi.img -no-emul-boot -o prompt.iso cd"""
    subprocess.run(["sh", "-ec", script], cwd=tmp_path, check=True)
    lab.run(cdrom=lab.image(tmp_path / "prompt.iso"), disk_gib=1, memory_mib=256, firmware="uefi")
    wait_until(lambda: "Setup " in lab.console(), BOOT_S, "the CD's loader")
    lab.luc("reset", "-y", lab.ve)
    wait_until(lambda: lab.console().count("Setup ") == 2, BOOT_S, "its second boot")
    assert lab.console().count("Setup runs") == 2

"""What the last output of a guest says about its boot."""

from __future__ import annotations

import pytest

from lucos.hypervisors.libvirt.guest.boot_watch import has_booted, runs_no_system, symptoms

PANIC = "[ 1.2] ---[ end Kernel panic - not syncing: No working init found. ]---\r\n"


@pytest.mark.parametrize(
    ("output", "cause"),
    [
        ("Boot failed: not a bootable disk\n\nNo bootable device.\n", "no boot device"),
        ("\x1b[1m\x1b[33mShell> \x1b[0m\x1b[07;08H", "firmware shell"),
        ("error: no such partition.\ngrub rescue> ", "boot loader prompt"),
        ("Booting from Hard Disk...\nGRUB ", "boot loader hangs"),
        ("failed to load Boot0001: Access Denied\nBdsDxe: Press any key\n", "refused by secure boot"),
        (PANIC, "kernel panic: No working init found."),
        ("\n(initramfs) \x1b[6n[  40.1] random: crng init done\r\n", "no root file system"),
    ],
)
def test_only_the_last_words_count(output: str, cause: str) -> None:
    assert str(symptoms("", output)[0]) == cause
    assert not symptoms(f"{output}\nDebian GNU/Linux 12\nweb login: ")


def test_a_boot_ends_with_the_login_prompt_or_with_cloud_init() -> None:
    prompt = "Debian GNU/Linux 12 w1 ttyS0\r\n\r\nw1 login: "
    assert not has_booted("Starting User Login Management", cloud_init=False)
    assert has_booted("", prompt, cloud_init=False)
    assert not has_booted(f"{prompt}Cloud-init v. 22.4.2 running 'modules:final'", cloud_init=True)
    assert has_booted(f"{prompt}Cloud-init v. 22.4.2 finished at Fri", cloud_init=True)


def test_registers_show_whether_a_system_runs() -> None:
    bios, uefi = (
        "IDT=     00000000 000003ff\nCR0=00000010",
        "IDT=     000000000f459018 00000fff\nCR0=80010033",
    )
    assert runs_no_system(bios)
    assert runs_no_system(uefi)
    assert not runs_no_system(f"IDT=     fffffe0000000000 00000fff\nCR0=80050033\nCPU#1\n{bios}")
    assert not runs_no_system("IDT=     ff400000 000007ff\nCR0=80050033")

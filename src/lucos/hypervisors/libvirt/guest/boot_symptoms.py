"""Why a guest does not come up, from what it printed last and from the state of its processor.

A phrase counts only as the last thing printed. Those of firmware and boot loaders count only while no
operating system runs, because they stay on the screen of a guest that does not use it.
"""

from __future__ import annotations

import re
from typing import NamedTuple

from lucos.actors import ports

NO_BOOT_DEVICE, PANIC, LOADER = "no boot device", ports.PANIC, "boot loader hangs"
_ESCAPE = re.compile(r"\x1b\[[0-9;=?]*[A-Za-z]|[^\n -~]")
_CURSOR_MOVE = re.compile(r"\x1b\[[0-9;]*H")
_PANIC = re.compile(r"Kernel panic - not syncing: (.*)")
_TAIL_MAX, _WHY_MAX = 4096, 200
# Linux may print log lines after a prompt.
_LOG = r"(\s*\[ *\d+\.\d+\].*+)*"
ASKS_NETWORK = ">>Start "
"""How UEFI begins the line that it shows while it waits for a boot server."""
_BEFORE_SYSTEM = {
    "refused by secure boot": r"failed to load .*: Access Denied(\s+BdsDxe.*+)*\s+BdsDxe: Press any key.*",
    NO_BOOT_DEVICE: r"No bootable device\..*|No bootable option or device was found\.(\s+BdsDxe.*)?"
    r"|>>Start (PXE|HTTP Boot) over IPv\d\.*|Missing operating system\.?"
    r"|This is not a bootable disk.*+\s*+.*+",
    "firmware shell": r"(?P<prompt>Shell>).*",
    "boot loader prompt": r"(?P<prompt>grub( rescue)?>|^boot:).*",
    "boot loader failed": r"Boot failed: please change disks.*|^Boot error|BOOTMGR is missing\s++.*+",
    LOADER: r"^(Booting from (Hard Disk|DVD/CD|0000:7c00)|GRUB|Welcome to GRUB"
    r"|(SYS|ISO)LINUX \d|BdsDxe: starting).*",
}
_IN_SYSTEM = {
    PANIC: rf"---\[ end Kernel panic - not syncing: (?P<why>.*?)( \]---)?${_LOG}",
    "no root file system": rf"^(\(initramfs\)|dracut:/#){_LOG}",
}


class Symptom(NamedTuple):
    """`words` is the guest's output, without what a user typed. `why` is the reason that it gives."""

    cause: str
    words: str
    why: str = ""

    @property
    def before_system(self) -> bool:
        return self.cause in _BEFORE_SYSTEM

    def __str__(self) -> str:
        return f"{self.cause}: {self.why}" if self.why else self.cause


def symptoms(*outputs: str) -> list[Symptom]:
    """The symptoms at the ends of a guest's outputs, the most specific first."""
    tails = [_readable(output)[-_TAIL_MAX:] for output in outputs]
    return [
        Symptom(
            cause, found.groupdict().get("prompt") or found[0], found.groupdict().get("why", "")[:_WHY_MAX]
        )
        for cause, phrase in (_IN_SYSTEM | _BEFORE_SYSTEM).items()
        for tail in tails
        if (found := re.search(rf"(?m)(?:{phrase})\Z", tail))
    ]


def panic_in(output: str) -> Symptom | None:
    """Find a kernel panic anywhere in the output, for a guest that has rebooted since."""
    found = _PANIC.search(_readable(output))
    return Symptom(PANIC, found[0], found[1][:_WHY_MAX]) if found else None


def has_booted(*outputs: str, cloud_init: bool) -> bool:
    """Whether a guest has started all its services. cloud-init may install more after the login prompt."""
    end = r"Cloud-init v\. \S+ finished at" if cloud_init else r"(?m)^\S+ login:"
    return any(re.search(end, _readable(output)) for output in outputs)


def _readable(output: str) -> str:
    return _ESCAPE.sub("", _CURSOR_MOVE.sub("\n", output)).strip()


def runs_no_system(registers: str) -> bool:
    """Whether the guest is still in its firmware or boot loader, judged by QEMU's `info registers`.

    A BIOS and its boot loaders run without paging. UEFI runs in 64 bits with its interrupt table below 4 GiB,
    and 64-bit kernels keep theirs at the top of the address space.
    """
    first = registers.partition("CPU#1")[0]  # an operating system need not use the other CPUs
    return bool(re.search(r"^CR0=[0-7]|^IDT= +0{8}[0-9a-f]{8} ", first, re.MULTILINE))

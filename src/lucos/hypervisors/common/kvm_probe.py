"""Tests whether KVM really works on this host. Under some nested virtualisation /dev/kvm opens but guests
fail. So the test runs a tiny guest with a few instructions that every kernel needs.
"""

from __future__ import annotations

import asyncio
import os
import platform
import pwd
import shutil
from base64 import b64decode
from contextlib import suppress
from pathlib import Path
from typing import Any

import msgspec

from lucos.common import syscalls
from lucos.common.atomic_files import write_durably
from lucos.common.child_processes import ProgramTimedOut, run_program_async
from lucos.disks.service.qemu_user import QemuUser

QEMU = "qemu-system-x86_64"
KVM_DEVICE = Path("/dev/kvm")
_TRY_S = 5.0  # the test takes a fifth of a second

# The assembled firmware.S. `_RESET` is the first instruction that a PC runs: a jump to the firmware.
FIRMWARE = b64decode("""
+jHAjtiOwL8AELkAEGbzq8cGABAHIMcGABgHIMcGACAHMMcGADCHAGbHBggwlwDg/i5mDwEWeQFmuCAGAAAPIuBmuAAQAAAPIthm
uYAAAMAPMg0BAQ8wZrgTAAGADyLAZupoAA8ACAC4EAAAAI7QvACQAABIuDABCAAAjg8ASIkEJWBAAABIuDcBCAAAjg8ASIkEJeBA
AABIuCkBCAAAjg8ASIkEJQBCAAAPARwlfwEPAA8LMcAPoki7AAYAAACA//+JIzkkJQAGQAB1YLmBAADAMcC6CAAQAA8w/8G4+QAP
ADHSDzC59AAPAEG7AgAAAEgPBw9YwA8FDwH4gfn5AA8AdSnHBCXwACAA/wEAAMcEJSADIAAgAAAAxwQlgAMgAOgDAAD79Ov9sBXm
9PTr/UiDBCQCSM8PINA9AAZAAHXsZscEJRAwAACHAEiDxAhIzwAAAAAAAAAA//8AAACbrwD//wAAAJPPAP//AAAA888A//8AAAD7
rwAnAFEBDwAPAgBAAAAAAAAA
""")
_ROM_BYTES = 65536
_RESET = bytes.fromhex("ea000000f0").ljust(16, b"\0")
_DONE = 43  # QEMU's exit code: the firmware writes 21, and isa-debug-exit returns 2 * 21 + 1


class Verdict(msgspec.Struct, frozen=True):
    """`accel` is kvm or tcg, `reason` says why, and `key` names the kernel and QEMU that were tested."""

    accel: str
    reason: str
    key: str = ""


async def qemu_version() -> str:
    """First line of `qemu --version`; raises `EnvironmentMissing` without QEMU."""
    done = await run_program_async(
        QEMU, "--version", check=False, install_hint="apt-get install qemu-system-x86"
    )
    return done.stdout.partition("\n")[0]


async def decide(wanted: str, cache: Path, user: QemuUser) -> Verdict:
    """Choose the acceleration for `wanted` (auto, kvm, tcg), for a QEMU that runs as `user`.

    A success is stored in `cache`, so that a host that is busy at a later start does not fall back to tcg.
    """
    if wanted != "auto":
        return Verdict(wanted, "configured")
    if not KVM_DEVICE.exists():
        return Verdict("tcg", f"no {KVM_DEVICE}")
    key = f"{platform.release()} {await qemu_version()}"
    cached = _read(cache)
    if cached is not None and (cached.key, cached.accel) == (key, "kvm"):
        return cached
    if failure := await run_firmware("kvm", user):
        return Verdict("tcg", f"KVM does not work here: {failure}", key)
    verdict = Verdict("kvm", "a test guest ran with KVM", key)
    with suppress(OSError):
        cache.parent.mkdir(parents=True, exist_ok=True)
        write_durably(cache, msgspec.json.encode(verdict))
    return verdict


def kvm_works() -> bool:
    """Test KVM for the current user, in a program without an event loop."""
    if not (KVM_DEVICE.exists() and shutil.which(QEMU)):
        return False
    return not asyncio.run(run_firmware("kvm", QemuUser(os.geteuid(), os.getegid())))


def _read(cache: Path) -> Verdict | None:
    try:
        return msgspec.json.decode(cache.read_bytes(), type=Verdict)
    except (FileNotFoundError, msgspec.MsgspecError):
        return None


async def run_firmware(accel: str, user: QemuUser) -> str:
    """Run the test guest. Return "" on success, else what went wrong."""
    rom = syscalls.memfd_create("luc-firmware")
    try:
        os.write(rom, FIRMWARE.ljust(_ROM_BYTES - len(_RESET), b"\0") + _RESET)
        done = await run_program_async(
            *(QEMU, "-machine", f"pc,accel={accel}", "-m", "16", "-nodefaults", "-no-reboot"),
            *("-display", "none", "-device", "isa-debug-exit,iobase=0xf4", "-bios", f"/dev/fd/{rom}"),
            timeout_s=_TRY_S,
            check=False,
            pass_fds=[rom],
            **_identity(user),
        )
    except ProgramTimedOut:
        return f"a test guest did not end within {_TRY_S:g} s"
    finally:
        os.close(rom)
    if done.returncode == _DONE:
        return ""
    # QEMU prints its warnings before the fatal error.
    lines = [line for line in done.stderr.splitlines() if "warning:" not in line]
    return lines[-1] if lines else "a test guest crashed"


def _identity(user: QemuUser) -> dict[str, Any]:
    """The user and groups that libvirt gives QEMU. /dev/kvm may be open to one of these groups only."""
    if user.uid == os.geteuid():
        return {}
    try:
        entry = pwd.getpwuid(user.uid)
        # On Debian the user's primary group is kvm, but libvirt starts the process with another.
        groups = [*os.getgrouplist(entry.pw_name, entry.pw_gid), user.gid]
    except KeyError:
        groups = [user.gid]
    return {"user": user.uid, "group": user.gid, "extra_groups": groups}

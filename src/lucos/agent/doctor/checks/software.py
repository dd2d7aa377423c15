"""Checks of libvirt, QEMU and KVM."""

from __future__ import annotations

import asyncio
import os
import platform
import re
import shutil
import subprocess
from contextlib import closing
from pathlib import Path

from lucos.agent.doctor.findings import error, ok, warning
from lucos.api.answers import Finding
from lucos.hypervisors.common.kvm_probe import KVM_DEVICE, QEMU, Verdict, decide
from lucos.hypervisors.libvirt.connection import LIBVIRT_MIN, dotted, libvirt
from lucos.images.service.qemu_user import QemuUser, known_user
from lucos.images.uefi import FIRMWARE_FILES

# Earlier ones corrupt the memory of guests that write while they migrate.
QEMU_MIN = 8
PACKAGES = "qemu-system-x86 qemu-utils qemu-block-extra libvirt-daemon-system"
_MIRROR = re.compile(r"^(?:deb|URIs:)\s+(?:\[.*?\]\s+)?(\S+/debian)/?(?:\s|$)", re.MULTILINE)


def check_libvirt(uri: str) -> list[Finding]:
    module = libvirt()
    try:
        connection = module.open(uri)
    except module.libvirtError as failure:
        return [error(f"does not answer: {failure}", "systemctl start libvirtd")]
    with closing(connection):
        version = connection.getLibVersion()
    if version < LIBVIRT_MIN * 1_000_000:
        text = f"libvirt {dotted(version)} is too old; version {LIBVIRT_MIN} or later is needed"
        return [error(text, "apt install libvirt-daemon-system")]
    return [ok(f"libvirt {dotted(version)}")]


def check_qemu() -> list[Finding]:
    try:
        said = subprocess.run((QEMU, "--version"), capture_output=True, text=True, check=False).stdout
    except FileNotFoundError:
        return [error(f"{QEMU} is absent", f"apt install {PACKAGES}")]
    sources = [*Path("/etc/apt").glob("sources.list"), *Path("/etc/apt/sources.list.d").glob("*")]
    text = "\n".join(source.read_text(errors="replace") for source in sources)
    return judge_qemu(said, platform.freedesktop_os_release().get("VERSION_CODENAME", ""), text)


def check_firmware() -> list[Finding]:
    absent = [str(file) for files in FIRMWARE_FILES.values() for file in files if not file.exists()]
    absent += [program for program in ("swtpm", "swtpm_setup") if not shutil.which(program)]
    if absent:
        text = f"VMs with UEFI or a TPM need {absent[0]}, which is absent"
        return [warning(text, "apt install ovmf swtpm swtpm-tools")]
    return [ok("UEFI, secure boot and TPM")]


def judge_qemu(said: str, codename: str, sources: str) -> list[Finding]:
    """`said` is the output of `qemu --version`, `codename` Debian's release, `sources` apt's lists."""
    found = re.search(r"version (\d+)\.(\d+)", said)
    if found is None:
        return [warning(f"QEMU does not say its version: {said[:80]!r}", f"{QEMU} --version")]
    if int(found[1]) < QEMU_MIN:
        fix = backports(sources) if codename == "bookworm" else f"apt install {PACKAGES}"
        return [error(f"QEMU {found[1]}.{found[2]} corrupts guests that write while they migrate", fix)]
    return [ok(f"QEMU {found[1]}.{found[2]}")]


def backports(sources: str) -> str:
    """The command that installs newer packages on Debian 12, from the mirror that apt uses."""
    mirror = _MIRROR.search(sources)
    suite = f"deb {mirror[1] if mirror else 'MIRROR'} bookworm-backports main"
    return (
        f"echo '{suite}' >/etc/apt/sources.list.d/backports.list && apt update && "
        f"apt install -t bookworm-backports {PACKAGES}"
    )


def check_kvm(wanted: str, state_dir: Path) -> list[Finding]:
    """`wanted` is `hypervisor.accel` of the configuration."""
    if wanted == "tcg":
        return [ok(f"{wanted}, as the configuration says")]
    user = known_user(state_dir / "guests") or QemuUser(os.geteuid(), os.getegid())
    verdict = asyncio.run(decide("auto", state_dir / "accel.json", user))
    if wanted == "kvm" and verdict.accel != "kvm":
        text = f'{verdict.reason}, and the configuration says accel = "kvm": guests will fail'
        return [error(text, 'write accel = "auto" under [hypervisor] in agent.toml')]
    flags = re.search(r"^flags\s*:(.*)$", Path("/proc/cpuinfo").read_text(), re.MULTILINE)
    return judge_kvm(verdict, KVM_DEVICE.exists(), set(flags[1].split()) if flags else set())


def judge_kvm(verdict: Verdict, device: bool, flags: set[str]) -> list[Finding]:
    """`flags` are the processor's, from /proc/cpuinfo. `device`: whether /dev/kvm exists."""
    if verdict.accel == "kvm":
        return [ok(verdict.reason)]
    slow = "guests are emulated, some ten times slower"
    module = "kvm_intel" if "vmx" in flags else "kvm_amd" if "svm" in flags else ""
    if device:
        fix = "usermod -aG kvm libvirt-qemu" if "denied" in verdict.reason else "dmesg | grep -i kvm"
        return [warning(f"{verdict.reason}: {slow}", fix)]
    if module:
        return [warning(f"the kernel's module is not loaded: {slow}", f"modprobe {module}")]
    if "hypervisor" in flags:
        text = f"this host is itself a VM, which has no hardware virtualisation: {slow}"
        return [warning(text, "switch nested virtualisation on where this VM runs")]
    text = f"the processor offers no hardware virtualisation: {slow}"
    return [warning(text, "switch VT-x or AMD-V on in the firmware's set-up")]

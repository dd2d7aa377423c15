"""Tells `luc doctor` whether guests get KVM, and if not, why."""

from __future__ import annotations

import asyncio
import os
import re
from pathlib import Path

from lucos.api.answers import Finding
from lucos.api.findings import error, ok, warning
from lucos.disks.service.qemu_user import QemuUser, known_user
from lucos.hypervisors.common.kvm_probe import KVM_DEVICE, Verdict, decide


def check_kvm(wanted: str, state_dir: Path, *, as_root: bool = False) -> list[Finding]:
    """`wanted` is `hypervisor.accel` of the configuration. `as_root`: root opens the device for guests."""
    if wanted == "tcg":
        return [ok(f"{wanted}, as the configuration says")]
    known = None if as_root else known_user(state_dir / "guests")
    user = known or QemuUser(os.geteuid(), os.getegid())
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

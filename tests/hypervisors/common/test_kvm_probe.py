"""Whether KVM works is found out by a guest of a few instructions, without an image."""

from __future__ import annotations

import asyncio
import os
import pwd
import subprocess
from pathlib import Path

import msgspec
import pytest

from lucos.disks.service.qemu_user import QemuUser
from lucos.hypervisors.common import kvm_probe
from lucos.hypervisors.common.kvm_probe import Verdict, decide

ME = QemuUser(os.geteuid(), os.getegid())


def test_the_firmware_is_what_its_source_says(tmp_path: Path) -> None:
    source, made, code = Path(kvm_probe.__file__).with_name("firmware.S"), tmp_path / "o", tmp_path / "code"
    subprocess.run(["as", "--64", source, "-o", made], check=True)
    subprocess.run(["ld", "-Ttext=0", "--oformat=binary", "-e", "0", made, "-o", code], check=True)
    assert code.read_bytes() == kvm_probe.FIRMWARE


def test_the_test_guest_comes_through_on_a_processor_that_works() -> None:
    """An emulated one, which is there on every machine."""
    assert asyncio.run(kvm_probe.run_firmware("tcg", ME)) == ""


def test_a_processor_that_fails_is_noticed(monkeypatch: pytest.MonkeyPatch) -> None:
    swapgs, unknown = bytes.fromhex("0f01f8"), bytes.fromhex("cc9090")
    assert swapgs in kvm_probe.FIRMWARE
    monkeypatch.setattr(kvm_probe, "FIRMWARE", kvm_probe.FIRMWARE.replace(swapgs, unknown))
    assert "crashed" in asyncio.run(kvm_probe.run_firmware("tcg", ME))


def test_accel_is_what_was_configured_or_found(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    outcomes = ["Permission denied", ""]

    async def version() -> str:
        return "QEMU 10"

    async def run(accel: str, user: QemuUser) -> str:
        assert (accel, user) == ("kvm", ME)
        return outcomes.pop(0)

    cache, device = tmp_path / "luc/accel.json", tmp_path / "kvm"
    monkeypatch.setattr(kvm_probe, "KVM_DEVICE", device)
    monkeypatch.setattr(kvm_probe, "qemu_version", version)
    monkeypatch.setattr(kvm_probe, "run_firmware", run)

    def found(wanted: str = "auto") -> Verdict:
        return asyncio.run(decide(wanted, cache, ME))

    assert found("kvm") == Verdict("kvm", "configured")
    assert found().accel == "tcg"
    device.touch()
    failed = found()
    assert failed.accel == "tcg"
    assert "Permission denied" in failed.reason
    works = found()  # a failure is not cached
    assert works.accel == "kvm"
    assert found() == works  # a success is cached
    cache.write_bytes(msgspec.json.encode(msgspec.structs.replace(works, key="another kernel")))
    outcomes.append("crashed")
    assert found().accel == "tcg"


def test_the_test_guest_has_all_groups_of_its_user(monkeypatch: pytest.MonkeyPatch) -> None:
    """On Debian only libvirt-qemu's primary group may use /dev/kvm, and libvirt gives QEMU another group."""
    user = pwd.struct_passwd(("libvirt-qemu", "x", 64055, 995, "", "/var/lib/libvirt", "/usr/sbin/nologin"))
    monkeypatch.setattr(pwd, "getpwuid", {64055: user}.__getitem__)
    monkeypatch.setattr(os, "getgrouplist", lambda _name, first: [first])
    assert kvm_probe._identity(QemuUser(64055, 64055))["extra_groups"] == [995, 64055]

"""The VE file that `luc import` writes boots as it is."""

from __future__ import annotations

from pathlib import Path

import pytest
from debian_disk import quick_disks
from guest_lab import GuestLab

from support.foreign_vms import MACS, foreign_vm

pytestmark = pytest.mark.lab


@pytest.mark.parametrize("kind", ["ova", "xml", "conf"])
def test_an_imported_vm_boots(
    kind: str, lab: GuestLab, mini: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The mini guest has no drivers for SATA and e1000e. test_vmware_guest.py has the .vmx."""
    monkeypatch.chdir(tmp_path)
    file = foreign_vm(kind, tmp_path / "old", mini if kind in ("xml", "conf") else quick_disks() / "bios")
    lab.ve = f"{lab.name}-{kind}"
    lab.luc("import", str(file.parent), "--name", lab.ve)
    lab.luc("run", f"{lab.ve}.luc")
    assert lab.sh("modprobe e1000e; nproc; cat /sys/class/net/e*/address").split() == ["2", *MACS]
    assert "data" in lab.sh("for disk in /dev/[sv]d?; do head -c 4 $disk; done")
    assert f"vm.stuck {lab.ve}" not in " ".join(lab.luc("events").split())

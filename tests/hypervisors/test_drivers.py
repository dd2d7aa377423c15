"""Drivers are found by name, a host keeps its driver while it has VMs, and VMs stay with theirs."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest
from msgspec.structs import replace

from lucos.cluster.join.host_detection import check_programs
from lucos.cluster.join.setup import SetupOptions, write_files
from lucos.common.errors import EnvironmentMissing, InputError, Refused
from lucos.control.config import load_config
from lucos.hypervisors.adapters import find_driver, open_hypervisor
from lucos.hypervisors.common.ledger import Ledger
from lucos.model import Platform, VmSpec, shared
from lucos.monitoring.doctor.host import _driver_checks

MINE = """
from lucos.api.findings import warning
from lucos.common.errors import EnvironmentMissing

def open_hypervisor(settings, deliver): return f"mine on {settings.node}"
def checks(settings): return {"firmware": lambda: [warning("it is old", "flash it")]}
def require(settings): raise EnvironmentMissing("minectl is absent")
def running(settings): return {}
"""


@pytest.fixture(autouse=True)
def installed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (about := tmp_path / "site/mine-1.dist-info").mkdir(parents=True)
    (about / "METADATA").write_text("Name: mine\nVersion: 1\n")
    points = "[lucos.hypervisors]\nmine = my_driver\nbroken = no_such_module\nhalf = json\n"
    (about / "entry_points.txt").write_text(points)
    (about.parent / "my_driver.py").write_text(MINE)
    monkeypatch.syspath_prepend(about.parent)
    monkeypatch.delitem(sys.modules, "my_driver", raising=False)


def test_init_and_doctor_ask_an_installed_driver(tmp_path: Path) -> None:
    options = SetupOptions("h1", "127.0.0.1", state_dir=str(tmp_path), driver="mine")
    with pytest.raises(EnvironmentMissing, match="minectl is absent"):
        check_programs(options.hypervisor_settings)
    checks = _driver_checks(load_config(write_files(tmp_path / "etc", options, ())))
    assert [(name, found.fix) for name, check in checks.items() for found in check()] == [
        ("firmware", "flash it")
    ]


def test_a_driver_that_cannot_be_had_is_named() -> None:
    with pytest.raises(InputError, match="no hypervisor driver 'Mine'") as unknown:
        find_driver("Mine")
    assert unknown.value.hint == "there are: libvirt, command, broken, half, mine"
    with pytest.raises(EnvironmentMissing, match=r"broken \(no_such_module\) cannot be loaded"):
        find_driver("broken")
    with pytest.raises(EnvironmentMissing, match="lacks open_hypervisor, checks"):
        find_driver("half")


def test_init_refuses_a_program_that_the_agents_unit_would_not_see() -> None:
    with pytest.raises(InputError, match="cannot see /var/tmp/my-qemu") as refusal:
        check_programs(SetupOptions(program="/var/tmp/my-qemu").hypervisor_settings)
    assert refusal.value.hint.startswith("install /var/tmp/my-qemu /usr/local/sbin/")


def test_a_host_changes_its_driver_only_without_vms(tmp_path: Path) -> None:
    mine = SetupOptions("h1", state_dir=str(tmp_path), driver="mine").hypervisor_settings
    ledger = Ledger(mine.ledger_dir, tmp_path / "boot")
    ledger.note("disk", VmSpec("shop.db", "shop", "debian"))
    with pytest.raises(Refused, match="h1 has VMs of the driver libvirt"):
        open_hypervisor(mine, print)
    ledger.drop("disk")
    assert open_hypervisor(mine, print) == "mine on h1"
    ledger.note("disk", VmSpec("shop.db", "shop", "debian"))
    assert open_hypervisor(mine, print) == "mine on h1"
    with pytest.raises(Refused, match="h1 has VMs of the driver mine"):
        open_hypervisor(replace(mine, driver="libvirt"), print)


def test_memory_stays_with_its_hypervisor_and_a_stopped_vm_does_not() -> None:
    libvirt = Platform(("Westmere",), "EPYC a", "pc-i440fx-9.2", "kvm")
    plain = Platform(("Westmere",), "AMD b", "pc-i440fx-10.0", "kvm", driver="plain-qemu")
    theirs, ours = shared(libvirt, [plain]), shared(plain, [libvirt])
    assert (theirs[1], ours[1]) == ("pc-i440fx-9.2", "plain-qemu:pc-i440fx-10.0")
    assert (plain.lacks(*theirs), libvirt.lacks(*ours)) == (
        "the hypervisor libvirt",
        "the hypervisor plain-qemu",
    )
    assert plain.lacks(*ours, vendor=libvirt.vendor) == ""
    assert replace(plain, machine="pc-i440fx-9.2").lacks(*ours).startswith("the machine type")
    assert (libvirt.keeps(ours[1]), plain.keeps(ours[1])) == ("", ours[1])

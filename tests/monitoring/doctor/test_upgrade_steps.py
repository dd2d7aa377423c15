"""What `luc doctor` says of the state that earlier releases left."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from lucos.api.answers import Finding, Status
from lucos.common.errors import Unreachable
from lucos.control.config import AgentConfig, Host, HypervisorConfig, Identity
from lucos.disks.guest import nvram
from lucos.disks.service import control
from lucos.hypervisors.libvirt.connection import libvirt
from lucos.hypervisors.libvirt.xml.domain import METADATA_URI
from lucos.images.uefi import FIRMWARE_FILES, variables_of, with_2023_cas, with_variables
from lucos.model import VmSpec, to_json
from lucos.model.vm.hardware import Hardware
from lucos.monitoring.doctor.checks.upgrade_steps import STEPS, upgrade_checks
from lucos.monitoring.doctor.findings import run_checks
from support.machines.releases import CHANGELOG

TEMPLATE = FIRMWARE_FILES["secure-boot"][1]
MOCK_LIBVIRT = "test:///default"


def examine(check: str, **tables: Any) -> list[Finding]:
    checks = upgrade_checks(AgentConfig(Identity("h1", ""), **tables))
    found = run_checks("h1", {check: checks[check]}, 600)
    assert all(it.status is Status.WARNING for it in found), "an error stops a rolling upgrade"
    return found


def test_the_changelog_names_each_check() -> None:
    assert [name for name in STEPS if f"\n| `{name}` |" not in CHANGELOG] == []


@pytest.fixture
def variables(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    """The UEFI variables of a running VM."""
    pytest.importorskip("libvirt")
    monkeypatch.setattr(nvram, "LIBVIRT", tmp_path)
    spec = to_json(VmSpec("office.pc", "office", "", hardware=Hardware(firmware="secure-boot")))
    with closing(libvirt().open(MOCK_LIBVIRT)) as connection:
        domain = connection.createXML(
            "<domain type='test'><name>pc</name><memory>1024</memory><os><type>hvm</type></os>"
            f"<metadata><luc:vm xmlns:luc='{METADATA_URI}'>{spec.decode()}</luc:vm></metadata></domain>"
        )
        file = nvram.places(domain.UUIDString())["secure-boot"]
        file.parent.mkdir(parents=True)
        yield file
        domain.destroy()


@pytest.mark.skipif(not TEMPLATE.exists(), reason="needs the package ovmf")
def test_a_vm_is_named_until_it_has_the_cas_of_2023(variables: Path) -> None:
    store, hypervisor = TEMPLATE.read_bytes(), HypervisorConfig(uri=MOCK_LIBVIRT)
    older = {
        key: (flags, data.replace(b"2023", b"2011")) for key, (flags, data) in variables_of(store).items()
    }
    variables.write_bytes(with_variables(store, older))
    (found,) = examine("secure boot", hypervisor=hypervisor)
    assert "luc set office.pc --enroll-2023-cas" in found.fix
    variables.write_bytes(with_2023_cas(variables.read_bytes()))
    assert not examine("secure boot", hypervisor=hypervisor)


def test_the_workers_of_replicas_need_a_larger_reserve(monkeypatch: pytest.MonkeyPatch) -> None:
    workers = {f"{disk}{pid}": pid for pid in range(1, 71) for disk in ("boot", "data")}
    monkeypatch.setattr(control, "answers", lambda _: True)
    monkeypatch.setattr(control, "ask", lambda *_: workers)
    assert not examine("reserve", host=Host(reserve_mib=512))
    workers |= {f"replicas/{pid}": pid for pid in range(100, 200)}
    (found,) = examine("reserve")
    assert "reserve_mib = 3072" in found.fix
    assert not examine("reserve", host=Host(reserve_mib=3072))
    assert not examine("reserve", host=Host(memory_mib=65536))


def test_a_check_that_fails_only_warns(monkeypatch: pytest.MonkeyPatch) -> None:
    def restarting(_: Path) -> bool:
        raise Unreachable("the disk service restarts")

    monkeypatch.setattr(control, "answers", restarting)
    assert [it.text for it in examine("reserve")] == ["not checked: the disk service restarts"]


@pytest.mark.parametrize(("limit_s", "warnings"), [(60, 1), (0, 0), (3600, 0)])
def test_only_the_migration_timeout_of_0_1_is_named(limit_s: int, warnings: int) -> None:
    assert len(examine("migrations", hypervisor=HypervisorConfig(migration_timeout_s=limit_s))) == warnings

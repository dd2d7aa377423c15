"""QEMU before version 8 corrupts guests that write while they migrate live: refused unless forced."""

from __future__ import annotations

import asyncio
import json
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import MagicMock

import pytest

from lucos.actors.ports import Perform
from lucos.common.errors import Refused
from lucos.disks.migration.tunnel import Way
from lucos.hypervisors.libvirt.adapter import LibvirtHypervisor
from lucos.hypervisors.libvirt.connection import libvirt
from lucos.hypervisors.libvirt.domains import Domains
from lucos.model import Hardware, Migrate, VmSpec


class Migrated(Exception):
    pass


def migrate(monkeypatch: pytest.MonkeyPatch, major: int, *, force: bool = False) -> None:
    """Migrate a guest that was started under that QEMU, on a host that has QEMU 10 by now."""

    def monitor(_domain: object, command: str, _flags: int) -> str:
        assert json.loads(command) == {"execute": "query-version"}
        return json.dumps({"return": {"qemu": {"major": major, "minor": 2, "micro": 0}, "package": ""}})

    async def copy_disks_and_memory(*_: object) -> None:
        raise Migrated

    async def story() -> None:
        hypervisor._loop = asyncio.get_running_loop()
        await hypervisor._perform(Perform(1, Migrate("ve.vm", "h1", "h2"), force=force))

    monkeypatch.setattr("libvirt_qemu.qemuMonitorCommand", monitor)
    hypervisor, domains = object.__new__(LibvirtHypervisor), object.__new__(Domains)
    domains.find = domains.next_state = lambda _: None
    domains.spec_of = lambda vm: VmSpec(vm, "ve", "debian")
    hypervisor._machines, hypervisor._actions = domains, None
    hypervisor._connection = SimpleNamespace(qemu_version=10_000_002)
    hypervisor._migrations = SimpleNamespace(run=copy_disks_and_memory)
    asyncio.run(story())


def test_a_guest_from_before_the_upgrade_is_refused_before_any_copy(monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(Refused, match=r"ve\.vm runs on QEMU 7, which can corrupt the memory") as caught:
        migrate(monkeypatch, 7)
    assert "QEMU 8 or later" in caught.value.hint


def test_old_qemu_migrates_when_forced_and_new_qemu_always(monkeypatch: pytest.MonkeyPatch) -> None:
    for major, force in ((7, True), (8, False), (10, False)):
        with pytest.raises(Migrated):
            migrate(monkeypatch, major, force=force)


def test_pvscsi_with_a_failed_request_is_not_saved(tmp_path: Path) -> None:
    domains, errors = object.__new__(Domains), {"vda": libvirt().VIR_DOMAIN_DISK_ERROR_NO_SPACE}
    domains.spec_of = lambda vm: VmSpec(vm, "ve", "debian", hardware=Hardware(disk_bus="pvscsi"))
    domains.find = lambda _: SimpleNamespace(diskErrors=lambda: errors)
    for save in (domains._save, domains.copy_memory, lambda vm, _: domains.check_migration(vm)):
        with pytest.raises(Refused, match="waits for its disk"):
            save("ve.vm", tmp_path)


@pytest.mark.parametrize(("major", "streams"), [(7, None), (8, None), (9, 4)])
def test_old_qemu_sends_one_stream(monkeypatch: pytest.MonkeyPatch, major: int, streams: int | None) -> None:
    monkeypatch.setattr("os.cpu_count", lambda: 16)
    vm = VmSpec("ve.vm", "ve", "debian", memory_mib=8192)
    domains = MagicMock(_lv=libvirt(), spec_of=lambda _: vm, _qemu_major=lambda _: major)
    way = Way("libvirt", "memory", framed=True, lan=True)
    Domains.migrate(domains, vm.id, way, 0.0, Perform(1, Migrate(vm.id, "h1", "h2")))
    with domains._apart() as apart:
        _, parameters, _ = apart.lookupByUUIDString().migrateToURI3.call_args.args
    assert parameters.get("parallel.connections") == streams

"""A real guest whose host's drive fills up."""

from __future__ import annotations

import asyncio
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from pathlib import Path

import pytest
from test_libvirt import LibvirtDriver

from hosts import HostUnderTest
from lucos.actors.ports import DISK_FAILED, DISK_RECOVERED
from lucos.cluster.pki import create_authority
from lucos.hypervisors.common import pauses
from lucos.hypervisors.common.guest.channels import ask_guest
from lucos.hypervisors.conformance import VM, Client
from lucos.model import Kill
from support.storage.mounts import tmpfs

pytestmark = [pytest.mark.lab, pytest.mark.slow]


@pytest.fixture
def host(request: pytest.FixtureRequest, tmp_path: Path, store: Path) -> Iterator[HostUnderTest]:
    """A host with 64 MiB for the disks of its VMs."""
    host = HostUnderTest("h1", "127.0.0.1", tmp_path / "h1")
    with ExitStack() as stack:
        stack.enter_context(tmpfs(host.disks_dir, 64 << 20))
        stack.callback(host.stop)
        host.start(request.config.cache.mkdir("lucos-libvirt-capabilities") / "libvirt")
        create_authority(tmp_path / "pki")
        host.start_disks(store, tmp_path / "pki")
        host.start_libvirtd()
        yield host


def test_a_guest_waits_for_room_and_its_host_says_so_once(
    host: HostUnderTest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(pauses, "CALM_S", 2.0)
    driver, ballast = LibvirtDriver([host], tmp_path), host.disks_dir / "ballast"
    client = Client(driver)
    full = f"paused for its disk: the drive of h1 is full (free some space there: df -h {host.disks_dir})"

    def heard(change: str) -> list[str]:
        return [each.detail for each in driver.changes["h1"] if each.change == change]

    async def trouble() -> str:
        await asyncio.sleep(0.1)  # a host's period
        return (await client.sample())[VM].trouble

    async def scenario() -> None:
        await client.boot()
        await driver.guest_up()
        (port,) = (host.root / "run/libvirt/qemu/channel").glob("*/org.lucos.guest.0")
        with suppress(OSError), ballast.open("wb", buffering=0) as file:
            while True:
                file.write(bytes(1 << 20))
        writing = asyncio.create_task(ask_guest(port, VM, "workload disk:2", timeout_s=300.0))
        while not await trouble():
            pass
        while len(heard("paused")) < 4:
            assert await trouble() == full
        ballast.unlink()
        while await trouble():
            pass
        await writing
        assert await ask_guest(port, VM, "write orders many", timeout_s=300.0) == "orders"
        assert await ask_guest(port, VM, "read orders", timeout_s=300.0) == "many"
        assert (heard(DISK_FAILED), len(heard(DISK_RECOVERED))) == ([full], 1)

        # The host also hears of the guest's end while its ledger takes no writes.
        ledger = driver.settings("h1").ledger_dir
        subprocess.run(["mount", "--bind", "-o", "ro", ledger, ledger], check=True)
        try:
            await client.done(Kill(VM, "h1"))
            await driver.until(lambda: bool(heard("stopped")), "end of the guest")
        finally:
            subprocess.run(["umount", "--lazy", ledger], check=True)

    async def whole() -> None:
        await driver.start("h1")
        try:
            await asyncio.wait_for(scenario(), 300.0)
        finally:
            ballast.unlink(missing_ok=True)
            await driver.close()

    asyncio.run(whole())

"""The machine that a real guest sees, also one that an earlier release started."""

# ruff: noqa: F811 - fixtures of another module

from __future__ import annotations

import asyncio
import re
from pathlib import Path
from secrets import token_hex
from string import Template

import msgspec
import pytest
from test_libvirt import LibvirtDriver, Play, play, runner  # noqa: F401

from lucos.actors.ports import RunCommand
from lucos.hostnet.taps import lan_bridge
from lucos.hypervisors.conformance import BOARD, VM, Client
from lucos.hypervisors.libvirt.connection import libvirt
from lucos.hypervisors.libvirt.xml import domain
from lucos.model import DataDisk, Kill, Migrate, Resume, Suspend, VmSpec, VmState
from lucos.model.ve.network import LanLink

pytestmark = [pytest.mark.lab, pytest.mark.slow]

_MACHINE = (
    "cd /sys; echo $(cat class/dmi/id/product_uuid devices/system/cpu/cpu?/topology/physical_package_id)"
    " $(cat bus/pci/devices/*/class | grep -c 0x0c03)"
)
"""Prints the mainboard's UUID, the socket of each CPU, and the number of USB controllers."""


async def machine_of(client: Client) -> bytes:
    """Retry until the guest agent answers. No event reports that."""
    for _ in range(600):
        client.driver.tell("h1", RunCommand(1_000, VM, _MACHINE, 0, 60.0))
        if ran := (await client.end(1_000)).ran:
            return ran.out
        await asyncio.sleep(0.5)
    pytest.fail("the guest's agent does not answer")


@pytest.mark.sample(1)
@pytest.mark.parametrize("absent", ["", " freePageReporting='on'"], ids=["reporting", "no reporting"])
def test_an_earlier_domain_keeps_its_machine(
    play: Play, monkeypatch: pytest.MonkeyPatch, absent: str
) -> None:
    def earlier(_: VmSpec, uuid: str, _accel: str, console_log: Path, disks_socket: Path, cores: bool) -> str:
        template = Template(Path(__file__).with_name("earlier_domain.xml").read_text().replace(absent, ""))
        return template.substitute(uuid=uuid, console_log=console_log, disks_socket=disks_socket)

    async def scenario(driver: LibvirtDriver) -> None:
        client = Client(driver)
        with monkeypatch.context() as patch:
            patch.setattr("lucos.hypervisors.libvirt.domains.domain_xml", earlier)
            patch.setattr("lucos.hypervisors.libvirt.domains.with_addresses", lambda xml, _: xml)
            await client.boot(uuid="")
        spec = (await client.sample())[VM].spec
        machine = f"{spec.uuid} 0 1 0\n".encode()
        assert await machine_of(client) == machine

        disk = DataDisk(token_hex(4), 1)  # the image store outlives the test
        plugged = await client.describe(msgspec.structs.replace(spec, uuid="", disks=(disk,)))
        assert plugged.ok, plugged
        await client.done(Migrate(VM, "h1", "h2"))
        await client.done(Suspend(VM, "h2"), "h2")
        await client.done(Resume(VM, "h2"), "h2")
        await client.done(Migrate(VM, "h2", "h1"), "h2")
        assert (await client.ran("cat /sys/block/vdb/serial")).out == disk.name.encode()
        assert (await client.describe(spec)).ok
        driver.assert_one_unbroken_life()

        image = f"{VM}@{(await client.checkpoint(memory=True)).version}"
        await client.done(Kill(VM, "h1"))
        await client.done(Resume(VM, "h1"), spec=spec, image=image)
        assert (await client.reboot(hard=True)).ok  # so that the guest reads its mainboard again
        await driver.console_shows(lambda: driver.console().count("lucos-guest up") == 2, "its next boot")
        assert await machine_of(client) == machine

        clone = msgspec.structs.replace(spec, id="ve.b", uuid=BOARD)
        await client.done(Resume(clone.id, "h2"), "h2", spec=clone, image=image)
        assert (await client.sample("h2"))[clone.id].spec.uuid == BOARD

    play(scenario)


def test_a_guest_sees_its_board_its_socket_and_the_queues_of_its_nic(play: Play) -> None:
    async def scenario(driver: LibvirtDriver) -> None:
        client, host, lan = Client(driver), driver.hosts["h1"], LanLink("office", mac="52:54:00:00:00:01")
        host.run("ip", "link", "add", lan_bridge("office"), "up", "type", "bridge")
        try:
            await client.boot(cpu=2, cpu_max=4, memory_mib=128, lan=lan)
            assert await machine_of(client) == f"{BOARD} 0 0 1\n".encode()
            assert (await client.ran("ls /sys/class/net/eth0/queues | grep -c rx")).out == b"2\n"
        finally:
            host.run("ip", "link", "del", lan_bridge("office"))

    play(scenario)


def test_a_guest_of_an_earlier_release_is_woken(play: Play, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(domain, "_DOMAIN", re.sub("<pm>.*</pm>", "", domain._DOMAIN))

    async def scenario(driver: LibvirtDriver) -> None:
        client = Client(driver)
        await client.boot()
        await machine_of(client)
        await client.ran("setsid sh -c 'sleep 2; echo mem >/sys/power/state; echo woken' >/dev/ttyS0 2>&1 &")
        asleep = await driver.adapters["h1"]._call(VM, lambda d: d.find(VM))
        await driver.console_shows(lambda: asleep.state()[0] == libvirt().VIR_DOMAIN_PMSUSPENDED, "its sleep")
        sample = (await client.sample())[VM]
        assert (sample.state, sample.trouble) == (VmState.RUNNING, "")
        await driver.console_shows(lambda: "woken" in driver.console(), "its next line")
        assert {it.change for it in driver.changes["h1"][1:]} <= {"resumed"}

    play(scenario)

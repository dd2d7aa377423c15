"""Existing libvirt VMs are counted, left alone, adopted while running, and returned unchanged."""

from __future__ import annotations

import shutil
import tempfile
from pathlib import Path

import pytest
import test_libvirt
from test_libvirt import LibvirtDriver, Play

from lucos.actors.ports import GiveBack
from lucos.hypervisors.conformance import VM, Client
from lucos.hypervisors.libvirt.connection import libvirt
from lucos.hypervisors.libvirt.metadata import Specs
from lucos.model import Adopted, Boot, Kill, Pause, Unpause, VmSpec, VmState

pytestmark = pytest.mark.lab
play, runner = test_libvirt.play, test_libvirt.runner

_COPY = "11111111-2222-4333-8444-555555555555"


def test_domains_of_others_are_left_alone(play: Play) -> None:
    async def scenario(driver: LibvirtDriver) -> None:
        client = Client(driver)
        connection = libvirt().open(driver.hosts["h1"].uri)
        foreign = connection.createXML(
            "<domain type='qemu'><name>foreign</name><memory unit='MiB'>32</memory>"
            "<os><type machine='pc'>hvm</type></os></domain>"
        )
        try:
            reading = await client.reading()
            assert reading.vms == ()
            (other,) = reading.others
            assert (other.spec.id, other.spec.cpu, other.memory_used_mib) == ("foreign", 1, 32.0)
            refused = await client.perform(Kill("foreign", "h1"))
            assert (refused.ok, refused.kind) == (False, "UnknownObject")
            spec = VmSpec("foreign", "ve", "mini")
            assert (await client.perform(Boot("foreign", "h1"), spec=spec)).kind == "AlreadyExists"
            assert foreign.isActive()
        finally:
            foreign.destroy()
            connection.close()
        assert driver.changes["h1"] == []

    play(scenario)


def test_a_vm_of_libvirt_is_adopted_as_it_runs_and_given_back_as_it_was(play: Play) -> None:
    async def scenario(driver: LibvirtDriver) -> None:
        client = Client(driver)
        connection = libvirt().open(driver.hosts["h1"].uri)
        # Where its unprivileged QEMU gets at them.
        images = Path(tempfile.mkdtemp(dir="/var/tmp"))
        images.chmod(0o755)
        disk = images / "Old data.img"
        disk.write_bytes(bytes(2**20))
        domain = connection.defineXML(
            "<domain type='qemu'><name>Old data (1)</name><memory unit='MiB'>32</memory>"
            "<os><type machine='pc'>hvm</type></os><devices><disk type='file'>"
            f"<source file='{disk}'/><target dev='hda'/></disk></devices></domain>"
        )
        spec = VmSpec(VM, "ve", "", memory_mib=32, adopted=Adopted("Old data (1)"))
        try:
            domain.create()
            domain.setAutostart(True)
            before = domain.XMLDesc(), domain.XMLDesc(libvirt().VIR_DOMAIN_XML_INACTIVE), domain.ID()
            other = (await client.reading()).others[0].spec
            assert other.adopted == Adopted("Old data (1)", f"its disk {disk} is there")

            await client.done(Boot(VM, "h1"), spec=spec)
            assert (await client.sample())[VM].spec == spec
            await client.done(Pause(VM, "h1"))
            assert (await client.sample())[VM].state is VmState.PAUSED
            await client.done(Unpause(VM, "h1"))
            await client.heard(["paused", "resumed"])
            # A copy of its description is another VM.
            copy = (
                domain.XMLDesc()
                .replace("<name>Old data (1)", "<name>copy")
                .replace(domain.UUIDString(), _COPY)
            )
            copy = copy.replace(str(disk), str(shutil.copy(disk, images / "copy.img")))
            connection.defineXML(copy).create()
            reading = await client.reading()
            assert [vm.spec.id for vm in reading.vms] == [VM]
            assert [vm.spec.id for vm in reading.others] == ["copy"]
            connection.lookupByName("copy").destroy()
            connection.lookupByName("copy").undefine()

            driver.tell("h1", GiveBack(99, VM))
            assert (await client.end(99)).ok
            after = domain.XMLDesc(), domain.XMLDesc(libvirt().VIR_DOMAIN_XML_INACTIVE), domain.ID()
            assert after == before
            assert await client.sample() == {}
            assert not (await client.perform(Kill(VM, "h1"))).ok

            # Off, it is libvirt's; adopted again it starts.
            await client.done(Boot(VM, "h1"), spec=spec)
            unaware = Specs(connection)  # it gets no events, as if they were late
            assert unaware.of(connection.lookupByName(domain.name())) == spec
            await client.done(Kill(VM, "h1"))
            assert unaware.of(connection.lookupByName(domain.name())) is None
            assert (await client.reading()).others[0].state is VmState.READY
            assert domain.XMLDesc() == before[1]
            await client.done(Boot(VM, "h1"), spec=spec)
            assert (await client.sample())[VM].state is VmState.RUNNING
            # As libvirt does with all when its host shuts down.
            domain.managedSave()
            assert await client.sample() == {}
            domain.create()
            assert (await client.sample())[VM].spec == spec
            assert domain.autostart()
        finally:
            if domain.isActive():
                domain.destroy()
            domain.undefine()
            shutil.rmtree(images)
            connection.close()

    play(scenario)

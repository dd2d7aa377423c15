"""A real guest migrates between two hosts that share no image store, as hosts of two cells do."""

# ruff: noqa: F811 - fixtures of another module

import asyncio
import shutil
import socket
from collections import Counter
from contextlib import suppress
from functools import partial
from unittest import mock
from uuid import uuid4

import pytest
from msgspec.structs import replace
from test_libvirt import LibvirtDriver, runner  # noqa: F401

from lucos.actors.crossing import Arrival, ContinueVm, DescribeVm, SendVm
from lucos.actors.disks import Attachment
from lucos.actors.ports import Checkpoint, Hold
from lucos.common.errors import LucError, Unreachable
from lucos.common.streams import SocketStream
from lucos.control.federation.link import FramedStream
from lucos.hypervisors.conformance import VM, Client
from lucos.hypervisors.libvirt.crossing import transfer
from lucos.lab.campaign.observer import Ledger
from lucos.model import Boot, DataDisk, Hardware, Kill, LanLink, Pause, Resume, Suspend, Unpause, VmState

pytestmark = [pytest.mark.lab, pytest.mark.slow]

OTHER = {"h1": "h2", "h2": "h1"}


@pytest.fixture(scope="module")
def stores(store, tmp_path_factory):
    folder = tmp_path_factory.mktemp("stores")
    yield [shutil.copytree(store, folder / host) for host in OTHER]
    shutil.rmtree(folder)


class Wire(SocketStream):
    """Falls silent when the driver's `passing_bytes` are used up, and once for `outage_s` amid the memory."""

    async def write(self, data):
        self.driver.sent_bytes[self.name] += len(data)
        self.driver.passing_bytes -= len(data)
        if self.driver.passing_bytes < 0:
            await asyncio.Future()
        if self.driver.outage_s and self.name[1] == "memory" and self.driver.sent_bytes[self.name] > 1 << 20:
            await asyncio.sleep(self.driver.outage_s)
            self.driver.outage_s = 0.0
        await super().write(data)


class Cells(LibvirtDriver):
    """Each host is a cell of its name."""

    def __init__(self, hosts, folder):
        super().__init__(hosts, folder)
        self.client, self.serving, self.passing_bytes = Client(self), [], 2**60
        self.connected, self.sent_bytes = asyncio.Event(), Counter()
        self.connected.set()
        self.outage_s = 0.0
        (folder / "console").mkdir()
        for host in OTHER:
            (folder / host).mkdir()
            (folder / host / "console").symlink_to(folder / "console")

    def settings(self, host):
        return replace(super().settings(host), console_dir=self.folder / host / "console")

    async def start(self, host):
        await super().start(host)
        self.adapters[host].crossings.connect = partial(self.connect, host)

    async def connect(self, source, request, opening):
        await self.connected.wait()
        near, far = [Wire(*await asyncio.open_connection(sock=end)) for end in socket.socketpair()]
        near.driver = far.driver = self
        near.name = far.name = opening.key, opening.stream

        async def serve(stream):
            try:
                await self.adapters[request.host].crossings.accept(source, opening, stream)
                await stream.finish()
            except LucError as error:
                with suppress(Unreachable, OSError):
                    await stream.fail(error)
                    while await far.read():
                        pass
            finally:
                await stream.close()

        self.serving.append(asyncio.create_task(serve(FramedStream(source, far))))
        return FramedStream(request.host, near)

    async def expect(self, spec, source, key):
        described = await self.client.ask(DescribeVm, VM, host=source)
        assert described.ok, described
        machine, target = described.machine, OTHER[source]
        leftovers = (await self.client.disks(target)).values()
        arrival = Arrival(key, source, machine, {it.volume: it.disk for it in leftovers if it.volume == VM})
        volumes = {it.volume: Attachment(str(uuid4()), it.disk) for it in leftovers if it.volume != VM}
        options = {"spec": machine.fit(spec), "arrival": arrival, "volumes": volumes}
        await self.client.done(Boot(VM, target), target, **options)

    async def send(self, source, key):
        return await self.client.ask(SendVm, VM, key, OTHER[source], OTHER[source], host=source)

    async def transfer(self, spec, source, key):
        await self.expect(spec, source, key)
        sent = await self.send(source, key)
        assert sent.ok, sent.error

    async def decide(self, winner, key):
        """The decision and the reminders of other hosts arrive at once, and one comes late."""
        release = partial(self.client.ask, ContinueVm, VM, key, host=winner)
        for answer in (*await asyncio.gather(release(), release(), release()), await release()):
            assert answer.ok, answer.error
        await self.client.perform(Kill(VM, OTHER[winner]), OTHER[winner])
        await self.until(
            lambda: self.changes[OTHER[winner]][-1].change in ("left", "migration-failed"), "end"
        )

    async def more_flushes(self):
        seen = self.console().count("flushed")
        await self.console_shows(lambda: self.console().count("flushed") > seen + 4, "flushes")


@pytest.fixture
def play(hosts, tmp_path, runner):
    async def whole(scenario):
        cells = Cells(hosts, tmp_path)
        for host in OTHER:
            await cells.start(host)
        try:
            await scenario(cells, cells.client)
        finally:
            await cells.close()
            for task in cells.serving:
                task.cancel()
            await asyncio.gather(*cells.serving, return_exceptions=True)

    return lambda scenario: runner.run(whole(scenario))


def test_the_memory_crosses_through_an_outage(play):
    async def scenario(cells, client):
        spec = await client.boot("blocks")
        await cells.guest_up()
        cells.outage_s = 2.5 * transfer.SILENT_S
        await cells.transfer(spec, "h1", "slow")
        await cells.decide("h2", "slow")
        await cells.more_flushes()
        assert not cells.outage_s

    play(scenario)


def test_the_devices_of_vmware_cross(play):
    async def scenario(cells, client):
        hardware = Hardware(disk_bus="pvscsi", card_model="vmxnet3")
        nic = LanLink("", mac="00:50:56:00:00:01")
        spec = await client.boot(hardware=hardware, cards=(nic,), nic_slots=(0, 192))
        await cells.transfer(spec, "h1", "vmware")
        await cells.decide("h2", "vmware")
        assert (await client.sample("h2"))[VM].state is VmState.RUNNING

    play(scenario)


def test_a_second_scsi_controller_crosses(play):
    async def scenario(cells, client):
        disks = tuple(DataDisk(uuid4().hex[:8], 1) for _ in range(4))
        spec = await client.boot(hardware=Hardware(disk_bus="scsi"), disks=disks)
        await cells.transfer(spec, "h1", "scsi")
        await cells.decide("h2", "scsi")
        assert (await client.sample("h2"))[VM].state is VmState.RUNNING

    play(scenario)


def test_a_paused_guest_crosses_there_and_back_without_running(play):
    async def scenario(cells, client):
        with mock.patch(
            "lucos.hypervisors.disk_client.generation_id_of", return_value=(generation_id := str(uuid4()))
        ):
            spec = await client.boot("blocks")
        await cells.guest_up()
        await client.done(Pause(VM, "h1"), "h1")
        for source, target in OTHER.items():
            await cells.transfer(spec, source, target)
            await cells.decide(target, target)
            sample = (await client.sample(target))[VM]
            assert (sample.state, sample.spec.generation_id) == (VmState.PAUSED, generation_id)
            assert [it.paused for it in cells.changes[target] if it.change == "arrived"] == [True]
        await client.done(Unpause(VM, "h1"), "h1")
        await cells.more_flushes()

    play(scenario)


def test_a_writing_guest_runs_only_where_the_decision_says(play, monkeypatch):
    async def scenario(cells, client):
        spec = replace(await client.boot("blocks"), disks=(DataDisk("late", 1),))
        await cells.guest_up()
        assert (await client.describe(spec)).ok  # hot-plugged, so at an unusual address
        await cells.console_shows(lambda: "flushed late" in cells.console(), "the data disk")

        await client.ran("dd if=/dev/urandom of=/disk/noise bs=1M count=4; sync")
        broken = []
        cells.adapters["h2"].crossings.on_broken = lambda _vm, crossing: broken.append(crossing.key)
        await cells.expect(spec, "h1", "cut")
        assert "awaits no such migration" in (await cells.send("h1", "wrong")).error
        assert (await client.ask(ContinueVm, VM, "wrong")).ok
        with monkeypatch.context() as patch:
            patch.setattr(transfer, "SILENT_S", 5.0)
            patch.setattr(transfer, "SILENCES_MAX", 2)
            patch.setattr(cells, "passing_bytes", 8 << 20)
            assert "stopped answering" in (await cells.send("h1", "cut")).error
        await cells.more_flushes()
        assert not (await client.ask(ContinueVm, VM, "cut", host="h2")).ok
        await cells.decide("h1", "cut")

        await cells.expect(spec, "h1", "aborted")
        cells.connected.clear()
        sending = asyncio.create_task(cells.send("h1", "aborted"))
        await cells.until(lambda: VM in cells.adapters["h1"].crossings.holds.by_vm, "the transfer")
        assert (await client.ask(Hold, VM, 7, 600.0, True)).ok
        cells.connected.set()
        assert (await client.ask(Checkpoint, VM, "", 7, True)).ok
        assert (await sending).ok
        assert "between sites" in (await client.ask(Checkpoint, VM)).error
        await cells.decide("h1", "aborted")
        assert broken == ["cut"]
        assert cells.sent_bytes["cut", "disks"] - cells.sent_bytes["aborted", "disks"] > 3 << 20
        await cells.more_flushes()

        await cells.transfer(spec, "h1", "there")
        for host in OTHER:
            await cells.adapters[host].close()
            cells.hosts[host].kill_libvirtd()
            cells.hosts[host].start_libvirtd()
            await cells.start(host)
            assert "between sites" in (await client.perform(Unpause(VM, host), host)).error
            for _ in range(2):  # a reading resumes guests that their disks have paused
                sample = (await client.sample(host))[VM]
                assert (sample.state, sample.migrating, sample.incoming) == (
                    VmState.PAUSED,
                    True,
                    host == "h2",
                )
        await cells.decide("h2", "there")
        await cells.more_flushes()
        assert cells.changes["h1"][-1].change == "left"
        heard = [it.change for it in cells.changes["h2"] if it.change != "resumed"]
        assert heard == [*2 * ("incoming", "migration-failed"), "incoming", "arrived"]

        await client.done(Suspend(VM, "h2"), "h2")
        await client.done(Resume(VM, "h2"), "h2")
        await cells.transfer(spec, "h2", "back")
        await cells.decide("h1", "back")
        assert (await client.ran("echo here")).out == b"here\n"
        assert cells.console().count("lucos-guest up") == 1

        assert (await client.reboot(hard=True)).ok  # the guest then reads all its blocks
        await cells.console_shows(lambda: cells.console().count("found late") == 2, "its next boot")
        await cells.more_flushes()
        ledger = Ledger()
        for line in cells.console().splitlines():
            ledger.hear(VM, "", line, 0.0)
        assert [len(sessions) for sessions in ledger.sessions.values()] == [2, 2]
        assert (ledger.damaged, ledger.setbacks()) == ([], [])

    play(scenario)


def test_uefi_variables_and_the_tpm_arrive_before_the_decision(play):
    async def scenario(cells, client):
        def read(host, pattern):
            (file,) = (cells.hosts[host].folder / "var/lib/libvirt").glob(pattern)
            return file.read_bytes()

        hardware = Hardware(firmware="uefi", tpm=True, disk_bus="scsi")
        spec = await client.boot(hardware=hardware, memory_mib=128, disks=(DataDisk("early", 1),))
        first = read("h1", "qemu/nvram/*")
        await cells.console_shows(lambda: read("h1", "qemu/nvram/*") != first, "new variables")
        await cells.expect(spec, "h1", "key")
        own_tpm = read("h2", "swtpm/*/tpm2/*.permall")
        sent = await cells.send("h1", "key")
        assert sent.ok, sent.error
        assert read("h2", "qemu/nvram/*") == read("h1", "qemu/nvram/*")
        assert read("h2", "swtpm/*/tpm2/*.permall") != own_tpm
        await cells.decide("h2", "key")
        assert (await client.sample("h2"))[VM].state is VmState.RUNNING

    play(scenario)

"""LibvirtHypervisor with real libvirtds and guests: the conformance scenarios and libvirt-specific cases."""

from __future__ import annotations

import asyncio
import os
import re
import subprocess
from collections.abc import Awaitable, Callable, Iterator
from contextlib import closing, contextmanager
from itertools import pairwise
from pathlib import Path
from pwd import getpwnam

import msgspec
import pytest

from hosts import DISKS_PORT, DISKS_SOCKET, HostUnderTest
from lucos.actors import Message, UnderWay
from lucos.actors.disks import CloseDisk, DropDisk, StoreDisk
from lucos.actors.ports import AbortMigration, DomainChanged, Subscribe
from lucos.common.errors import EnvironmentMissing, ErrorKind, Unreachable
from lucos.hypervisors import HypervisorSettings, LibvirtHypervisor
from lucos.hypervisors.common.guest.channels import ask_guest
from lucos.hypervisors.conformance import BOARD, SCENARIOS, SLOW_MIBPS, VM, Client, Scenario
from lucos.hypervisors.timeouts import STALLED_S, Downtime
from lucos.images.blobs import Blobs
from lucos.images.blobs.catalogue import Catalogue
from lucos.images.stores import FileStore
from lucos.lab.processes import PATIENCE_S, wait_until
from lucos.model import Boot, DataDisk, Kill, Migrate, Resume, Shutdown, Suspend, VmSpec, VmState, shared
from lucos.storage import protocol
from support.waiting import until

pytestmark = pytest.mark.lab

_DEADLINE_S = 300.0
_IN_USE = (0x25, 1)
"""Where a FAT file system says so: offset and size."""
_TICK = re.compile(r"^tick (\d+) uptime=([\d.]+) boot=(\S+)", re.MULTILINE)


class LibvirtDriver:
    """h1 and h2 by two adapters in one loop; `root` of each is its libvirtd's."""

    def __init__(self, hosts: list[HostUnderTest], folder: Path) -> None:
        self.hosts = {host.name: host for host in hosts}
        self.folder = folder
        self._addresses = {host.name: host.address for host in hosts}
        self.adapters: dict[str, LibvirtHypervisor] = {}
        self.changes: dict[str, list[DomainChanged]] = {host.name: [] for host in hosts}
        self._answers: dict[tuple[str, int], Message] = {}
        self._news = asyncio.Event()

    def settings(self, host: str) -> HypervisorSettings:
        return HypervisorSettings(
            uri=self.hosts[host].uri,
            node=host,
            disks_dir=self.hosts[host].disks_dir,
            disks_socket=DISKS_SOCKET,
            disks_port=DISKS_PORT,
            # One folder for both: the path is part of what migrates.
            console_dir=self.folder / "console",
            accel="tcg",
            root=self.hosts[host].root,
        )

    async def start(self, host: str) -> None:
        def deliver(to: str, message: Message) -> None:
            if isinstance(message, DomainChanged):
                self.changes[to].append(message)
            elif not isinstance(message, UnderWay):
                self._answers[to, message.call_id] = message  # type: ignore[attr-defined]
            self._news.set()

        self.adapters[host] = LibvirtHypervisor(self.settings(host), deliver)
        await self.adapters[host].start()
        self.adapters[host].receive(Subscribe(), host)

    async def close(self) -> None:
        for host in self.hosts:
            client = Client(self)
            client._last_id = 10_000  # apart from the scenario's own calls
            for vm in await client.sample(host):
                await client.done(Kill(vm, host), host)
            for disk in await client.disks(host):
                await client.ask(CloseDisk, disk, host=host)
                await client.ask(DropDisk, disk, host=host)
            await self.adapters[host].close()

    def tell(self, host: str, message: Message) -> None:
        self.adapters[host].receive(message, host)

    async def copying(self, host: str) -> None:
        """Memory is on its way: before that, hosts may still be connecting, which takes minutes to fail."""
        async with asyncio.timeout(_DEADLINE_S):
            while (await self.adapters[host].migration_progress(VM)) is None:
                await asyncio.sleep(0.02)  # no event reports this

    async def answer(self, host: str, call_id: int) -> Message:
        await self.until(lambda: (host, call_id) in self._answers, f"answer {call_id} of {host}")
        return self._answers.pop((host, call_id))

    async def until(self, condition: Callable[[], bool], what: str) -> None:
        try:
            async with asyncio.timeout(_DEADLINE_S):
                while not condition():
                    self._news.clear()
                    await self._news.wait()
        except TimeoutError:
            pytest.fail(f"no {what} within {_DEADLINE_S:g} s")

    def address(self, host: str) -> str:
        return self._addresses.get(host, "10.99.0.9")

    # --- What real guests say -----------------------------------------------------------------------

    def console(self) -> str:
        path = self.folder / "console" / f"{VM}.log"
        return path.read_text() if path.exists() else ""

    def ticks(self) -> list[tuple[int, float, str]]:
        return [(int(n), float(up), boot) for n, up, boot in _TICK.findall(self.console())]

    async def console_shows(self, condition: Callable[[], bool], what: str) -> None:
        """A file tells nobody that it grew, so this one polls."""
        await until(condition, what, _DEADLINE_S)

    async def guest_up(self) -> None:
        await self.console_shows(lambda: "lucos-guest up" in self.console(), "the guest to come up")

    async def more_ticks(self, count: int = 4) -> None:
        seen = len(self.ticks())
        await self.console_shows(lambda: len(self.ticks()) >= seen + count, "ticks")

    def assert_one_unbroken_life(self) -> None:
        """Every tick there, none twice, one boot, the guest's clock never back."""
        ticks = self.ticks()
        assert [number for number, _, _ in ticks] == list(range(1, len(ticks) + 1))
        assert len({boot for _, _, boot in ticks}) == 1
        gaps_s = [b[1] - a[1] for a, b in pairwise(ticks)]
        assert min(gaps_s) >= 0.0


@pytest.fixture(scope="module")
def runner() -> Iterator[asyncio.Runner]:
    with asyncio.Runner() as loop_runner:
        yield loop_runner


Play = Callable[[Callable[[LibvirtDriver], Awaitable[None]]], None]


@pytest.fixture
def play(hosts: list[HostUnderTest], tmp_path: Path, runner: asyncio.Runner) -> Play:
    def run(scenario: Callable[[LibvirtDriver], Awaitable[None]]) -> None:
        async def whole() -> None:
            driver = LibvirtDriver(hosts, tmp_path)
            for name in driver.hosts:
                await driver.start(name)
            try:
                await scenario(driver)
            finally:
                await driver.close()

        runner.run(whole())

    return run


@pytest.mark.parametrize("scenario", SCENARIOS, ids=lambda scenario: scenario.__name__)
def test_conformance(play: Play, scenario: Scenario) -> None:
    play(scenario)  # type: ignore[arg-type]


@pytest.mark.slow
def test_a_guest_lives_through_load_suspension_migration_and_a_new_agent(play: Play) -> None:
    async def scenario(driver: LibvirtDriver) -> None:
        client = Client(driver)
        cpu_model, machine = shared(driver.adapters["h1"].platform, [driver.adapters["h2"].platform])
        assert (cpu_model, machine) == ("Westmere", driver.adapters["h1"].platform.machine)
        cpu_model += ",+movbe"  # emulation has no mitigation flags
        await client.boot("tick", cpu_model=cpu_model, machine=machine)
        await driver.guest_up()
        assert (await client.set_workload("tick+cpu:50")).ok
        before = (await client.sample())[VM]
        assert before.workload == "tick+cpu:50"
        await driver.more_ticks(12)
        after = (await client.sample())[VM]
        wanted_s = after.cpu_time_s + after.run_delay_s - before.cpu_time_s - before.run_delay_s
        assert wanted_s > 1.0  # half of the three seconds that twelve ticks take, less what noise may cost
        assert after.run_delay_s > 0.0
        assert 10.0 < after.memory_used_mib <= 96.0
        said = await client.ran('echo "$(hostname) said"; ls /nowhere; exit 3')
        assert (said.code, said.out, b"/nowhere" in said.err) == (3, b"ve.a said\n", True)
        assert (await client.ran("grep -qw movbe /proc/cpuinfo")).code == 0
        rests = await client.ran("sleep 2; echo rested", for_s=0.1)
        assert rests.code is None
        await client.done(Suspend(VM, "h1"))
        await client.done(Resume(VM, "h1"))
        assert (await client.ran(pid=rests.pid, for_s=_DEADLINE_S)).out == b"rested\n"
        await client.done(Migrate(VM, "h1", "h2"))
        await driver.more_ticks()

        await driver.adapters["h2"].close()
        await driver.start("h2")
        adopted = (await client.sample("h2"))[VM]
        known = VmSpec(VM, "ve", "mini", workload="tick+cpu:50", cpu_model=cpu_model, machine=machine)
        assert adopted.spec == msgspec.structs.replace(known, uuid=BOARD)
        driver.assert_one_unbroken_life()
        stopped = await client.done(Shutdown(VM, "h2"), "h2", timeout_s=60.0)
        assert stopped.duration_s < 60.0
        await client.heard(["incoming", "arrived", "stopped"], "h2")

    play(scenario)


@pytest.mark.slow
def test_a_guest_and_its_disk_are_for_an_unprivileged_user(play: Play) -> None:
    async def scenario(driver: LibvirtDriver) -> None:
        client, host = Client(driver), driver.hosts["h1"]
        await client.boot(cpu_model="host")
        await driver.guest_up()
        pid = (host.root / f"run/libvirt/qemu/{VM}.pid").read_text().strip()
        user = (host.root / "proc" / pid).stat().st_uid
        assert user == getpwnam("libvirt-qemu").pw_uid
        socket = (host.root / str(DISKS_SOCKET).lstrip("/")).stat()
        assert (socket.st_uid, socket.st_mode & 0o777) == (user, 0o600)
        host.restart_disks()
        (port,) = (host.root / "run/libvirt/qemu/channel").glob("*/org.lucos.guest.0")
        assert await ask_guest(port, VM, "write file again", timeout_s=60.0) == "file"
        assert (await client.checkpoint(memory=True)).ok

    play(scenario)


@pytest.mark.slow
def test_guests_outlive_their_libvirtd_and_a_crash_is_noticed(play: Play) -> None:
    async def scenario(driver: LibvirtDriver) -> None:
        client, host = Client(driver), driver.hosts["h1"]
        await client.boot("tick")
        await driver.guest_up()
        host.kill_libvirtd()
        heard = driver.changes["h1"]
        await driver.until(lambda: heard[-1].change == "connection-lost", "connection-lost")
        assert (await client.perform(Kill(VM, "h1"))).kind == "Unreachable"
        await driver.more_ticks()
        host.start_libvirtd()
        await driver.until(lambda: heard[-1].change == "connection-restored", "connection-restored")
        assert (await client.sample())[VM].state is VmState.RUNNING
        driver.assert_one_unbroken_life()

        inside = (host.root / f"run/libvirt/qemu/{VM}.pid").read_text().strip()
        host.run("kill", "-9", inside, namespace="pid")
        await driver.until(lambda: heard[-1].change == "crashed", "crashed")
        assert await client.sample() == {}

    play(scenario)


@pytest.mark.slow
def test_a_guest_stays_at_its_source_with_its_disk_or_not_at_all(play: Play) -> None:
    async def scenario(driver: LibvirtDriver) -> None:
        client = Client(driver)
        await client.boot()
        await driver.guest_up()
        call_id = client.start(Migrate(VM, "h1", "h2"), bandwidth_mibps=SLOW_MIBPS)
        await driver.until(lambda: bool(driver.changes["h2"]), "the destination to receive it")
        await driver.adapters["h2"].close()
        await driver.start("h2")
        assert not driver.adapters["h1"].disks.has_left(*await client.disks("h1"))
        driver.tell("h1", AbortMigration(VM))
        assert not (await client.end(call_id)).ok
        await client.heard(["incoming", "migration-failed"], "h2")
        assert (await client.checkpoint()).ok

        # As when the destination has resumed the guest, and its answer is lost.
        driver.changes["h2"].clear()
        call_id = client.start(Migrate(VM, "h1", "h2"), bandwidth_mibps=SLOW_MIBPS)
        await driver.until(lambda: bool(driver.changes["h2"]), "the destination to receive it")
        await asyncio.to_thread(driver.adapters["h2"].disks.ask, protocol.Take(*await client.disks("h1")))
        driver.tell("h1", AbortMigration(VM))
        assert "took its disks over" in (await client.end(call_id)).error
        await driver.until(lambda: driver.changes["h1"][-1].change == "crashed", "its end at the source")
        assert await client.sample("h1") == {}

    play(scenario)


@pytest.mark.slow
def test_a_guest_keeps_running_when_either_drive_turns_read_only_in_mid_copy(play: Play) -> None:
    async def scenario(driver: LibvirtDriver) -> None:
        client = Client(driver)
        await client.boot("tick")
        await driver.guest_up()
        for broken in ("h2", "h1"):
            host, folder = driver.hosts[broken], str(driver.hosts[broken].disks_dir)
            driver.changes["h2"].clear()
            call_id = client.start(Migrate(VM, "h1", "h2"), bandwidth_mibps=SLOW_MIBPS)
            await driver.until(lambda: bool(driver.changes["h2"]), "the destination to receive it")
            await driver.copying("h1")
            subprocess.run([*host._enter, "mount", "--bind", "-o", "ro", folder, folder], check=True)
            try:
                if broken == "h2":
                    assert "still here, running" in (await client.end(call_id)).error
                    await client.heard(["incoming", "migration-failed"], "h2")
                else:
                    driver.adapters["h1"].disks.limit_tunnel(*await client.disks("h1"), 0)
                    assert (await client.end(call_id)).ok
                    assert await driver.adapters["h2"]._ask(VM, "write orders many", 300.0) == "orders"
                    await driver.adapters["h2"]._ask(VM, "sync", 300.0)
            finally:
                subprocess.run([*host._enter, "umount", "--lazy", folder], check=True)
        await driver.more_ticks()
        driver.assert_one_unbroken_life()

    play(scenario)


@pytest.mark.slow
def test_a_guest_is_killed_while_its_memory_is_saved_or_loaded(play: Play) -> None:
    async def scenario(driver: LibvirtDriver) -> None:
        client, h1 = Client(driver), driver.adapters["h1"]

        async def abort(action: Suspend | Resume) -> None:
            ending = asyncio.ensure_future(client.end(client.start(action)))
            while not ending.done():
                h1.receive(AbortMigration(VM), "h1")
                await asyncio.wait([ending], timeout=0.01)
            assert not ending.result().ok

        await client.boot("tick")
        await driver.guest_up()
        await abort(Suspend(VM, "h1"))
        await driver.more_ticks()
        assert (await client.end(client.start(Suspend(VM, "h1")))).ok
        await abort(Resume(VM, "h1"))
        assert (await client.end(client.start(Kill(VM, "h1")))).ok
        assert not await h1._call(VM, lambda d: d.machines())
        assert not [*driver.settings("h1").saved_dir.glob(f"{VM}.*")]
        assert (await client.end(client.start(Kill(VM, "h1")))).kind == ErrorKind.UNKNOWN_OBJECT

    play(scenario)


@contextmanager
def outage(driver: LibvirtDriver) -> Iterator[None]:
    driver.hosts["h1"].run("ip", "link", "set", "eth0", "down")
    try:
        yield
    finally:
        driver.hosts["h1"].run("ip", "link", "set", "eth0", "up")


@pytest.fixture
def several_streams(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("lucos.hypervisors.libvirt.domains.stream_count", lambda *_: 4)


async def start_copying_memory(driver: LibvirtDriver, client: Client) -> int:
    await client.boot("tick")
    await driver.guest_up()
    call_id = client.start(Migrate(VM, "h1", "h2"), bandwidth_mibps=SLOW_MIBPS, timeout_s=0.0)
    await driver.until(lambda: bool(driver.changes["h2"]), "the destination to receive it")
    steps = driver.adapters["h1"]._migrations.waiting
    await asyncio.to_thread(wait_until, lambda: VM in steps and steps[VM].done_mib > 2, PATIENCE_S, "memory")
    return call_id


async def until_it_waits(driver: LibvirtDriver) -> None:
    steps = driver.adapters["h1"]._migrations.waiting
    await asyncio.to_thread(wait_until, lambda: VM in steps and steps[VM].obstacle, PATIENCE_S, "the notice")


@pytest.mark.slow
@pytest.mark.usefixtures("several_streams")
def test_the_memory_transfer_rides_out_an_outage(play: Play) -> None:
    async def scenario(driver: LibvirtDriver) -> None:
        call_id = await start_copying_memory(driver, client := Client(driver))
        with outage(driver):
            await until_it_waits(driver)
            await asyncio.sleep(STALLED_S)
            await driver.more_ticks()
        driver.adapters["h1"].disks.limit_tunnel(*await client.disks("h1"), 0)
        assert (await client.end(call_id)).error == ""
        await driver.more_ticks()
        driver.assert_one_unbroken_life()

    play(scenario)


@pytest.mark.slow
@pytest.mark.usefixtures("several_streams")
def test_a_guest_that_is_paused_for_the_switchover_does_not_wait_for_the_outage(
    play: Play, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario(driver: LibvirtDriver) -> None:
        call_id = await start_copying_memory(driver, client := Client(driver))
        h1 = driver.hosts["h1"]
        domain = await driver.adapters["h1"]._call(VM, lambda d: d.find(VM))
        h1.run(*"tc qdisc add dev eth0 root tbf rate 8mbit burst 32k limit 150k".split())  # noqa: SIM905
        try:
            monkeypatch.setattr(Downtime, "follow", lambda self, _: setattr(self, "permitted_ms", 2_000_000))
            await asyncio.to_thread(wait_until, lambda: domain.state()[0] != 1, PATIENCE_S, "the pause")
            with outage(driver):
                assert "still here, running" in (await client.end(call_id)).error
                await driver.more_ticks()
        finally:
            h1.run("tc", "qdisc", "del", "dev", "eth0", "root")
        await driver.until(lambda: driver.changes["h2"][-1].change == "migration-failed", "its end at h2")
        driver.assert_one_unbroken_life()

    play(scenario)


@pytest.mark.slow
@pytest.mark.usefixtures("several_streams")
def test_each_end_aborts_a_migration_without_the_other(play: Play) -> None:
    async def scenario(driver: LibvirtDriver) -> None:
        call_id = await start_copying_memory(driver, client := Client(driver))
        with outage(driver):
            await until_it_waits(driver)
            driver.tell("h1", AbortMigration(VM))
            assert "still here, running" in (await client.end(call_id)).error
            driver.tell("h2", AbortMigration(VM))
            await driver.until(lambda: driver.changes["h2"][-1].change == "migration-failed", "its end at h2")
        await driver.more_ticks()
        driver.assert_one_unbroken_life()
        assert await client.sample("h2") == {}
        await client.done(Migrate(VM, "h1", "h2"))

    play(scenario)


@pytest.mark.slow
@pytest.mark.usefixtures("several_streams")
def test_post_copy_takes_one_stream_and_lifts_the_limit(play: Play, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("lucos.hypervisors.timeouts.ROUNDS_MIN", 1)

    async def scenario(driver: LibvirtDriver) -> None:
        client = Client(driver)
        await client.boot("tick")
        await driver.guest_up()
        await client.done(Migrate(VM, "h1", "h2"), bandwidth_mibps=0.05, post_copy=True)
        await driver.more_ticks()
        driver.assert_one_unbroken_life()

    play(scenario)


@pytest.mark.slow
def test_a_disk_grows_and_the_console_and_the_port_say_so(play: Play) -> None:
    async def scenario(driver: LibvirtDriver) -> None:
        client = Client(driver)
        spec = await client.boot()
        await driver.guest_up()
        larger = await client.describe(msgspec.structs.replace(spec, disk_gib=1))
        assert larger.ok, larger
        console = await driver.adapters["h1"].console(VM)
        try:
            os.write(console, b"\necho $(cat /sys/block/vda/size) sectors\n")
            await driver.console_shows(lambda: "2097152 sectors" in driver.console(), "the shell's answer")
            said = b""
            while b"2097152 sectors" not in said:  # all that is in the log comes here, too
                said += os.read(console, 65536)
        finally:
            os.close(console)
        channels = driver.hosts["h1"].root / "run/libvirt/qemu/channel"
        (port,) = channels.glob("*/org.lucos.guest.0")
        assert f"name={VM} workload=idle" in await ask_guest(port, VM, "ping")
        await client.heard(["started"])

    play(scenario)


@pytest.mark.slow
def test_a_data_disk_comes_moves_and_goes_with_what_was_written(play: Play) -> None:
    async def scenario(driver: LibvirtDriver) -> None:
        client = Client(driver)
        spec = await client.boot(durability="every 10 s")
        await driver.guest_up()

        async def say(host: str, command: str, answer: str) -> None:
            console = await driver.adapters[host].console(VM)
            try:
                os.write(console, f"\n{command}\n".encode())
                await driver.console_shows(lambda: answer in driver.console(), answer)
            finally:
                os.close(console)

        with_disk = msgspec.structs.replace(spec, disks=(DataDisk("data", 1),))
        plugged = await client.describe(with_disk)
        assert plugged.ok, plugged
        await say("h1", "echo it is $(cat /sys/block/vdb/serial)", "it is data")
        await say("h1", "echo written >/dev/vdb; sync; echo $((40 + 2)) done", "42 done")
        await client.done(Suspend(VM, "h1"))
        await client.done(Resume(VM, "h1"))
        async with asyncio.timeout(_DEADLINE_S):  # poll for the upload, which no event reports
            while (await driver.adapters["h1"].savings.unsaved(VM))[0]:
                await asyncio.sleep(0.2)
        await client.done(Migrate(VM, "h1", "h2"))
        await say("h2", "read -r line </dev/vdb; echo on h2: $line", "on h2: written")
        larger = await client.describe(msgspec.structs.replace(spec, disks=(DataDisk("data", 2),)), "h2")
        assert larger.ok, larger
        await say("h2", "echo $(cat /sys/block/vdb/size) sectors", "4194304 sectors")
        unplugged = await client.describe(spec, "h2")
        assert unplugged.ok, unplugged
        await say("h2", "ls /sys/block/vdb || echo $((40 + 3)) gone", "43 gone")
        await client.done(Kill(VM, "h2"), "h2")
        (data,) = (disk for disk in (await client.disks("h2")).values() if disk.volume == "data+disk")
        assert (await client.ask(StoreDisk, data.disk, data.volume, host="h2")).version
        (driver.folder / "console" / f"{VM}.log").unlink()
        await client.done(Boot(VM, "h1"), spec=with_disk)
        await driver.guest_up()
        await say("h1", "read -r line </dev/vdb; echo again: $line", "again: written")

    play(scenario)


@pytest.mark.slow
def test_a_guest_leaves_its_disk_in_order_for_a_checkpoint(play: Play, store: Path) -> None:
    """Its file system says whether it was in use, as after a loss of power."""

    async def scenario(driver: LibvirtDriver) -> None:
        client = Client(driver)
        await client.boot()
        await driver.guest_up()
        (port,) = (driver.hosts["h1"].root / "run/libvirt/qemu/channel").glob("*/org.lucos.guest.0")
        await ask_guest(port, VM, "write file first")
        kept = await client.checkpoint()
        assert kept.ok, kept
        assert await ask_guest(port, VM, "write file second") == "file"  # it can write again
        assert (await client.hold(3)).ok
        assert (await client.hold(3, still=True)).ok
        together = await client.checkpoint(hold=3)
        assert await ask_guest(port, VM, "read file") == "second"
        with closing(Blobs([FileStore(store)])) as blobs:
            for version in (kept.version, together.version):
                found = Catalogue(blobs).resolve(f"{VM}@{version}").version
                assert blobs.read(found.blob, found.number, *_IN_USE) == b"\0"

    play(scenario)


def test_what_is_missing_is_named(play: Play, tmp_path: Path) -> None:
    async def scenario(driver: LibvirtDriver) -> None:
        client = Client(driver)
        unknown = await client.perform(Boot(VM, "h1"), spec=VmSpec(VM, "ve", "maxi"))
        assert unknown.kind == "UnknownObject"
        assert "maxi" in unknown.error
        assert "mini" in unknown.error
        small = await client.perform(Boot(VM, "h1"), spec=VmSpec(VM, "ve", "mini", memory_mib=32))
        assert small.kind == "InputError"
        assert driver.adapters["h1"].describe().keys() >= {"kind", "accel", "accel_reason", "qemu", "libvirt"}
        settings = driver.settings("h1")
        nowhere = LibvirtHypervisor(
            HypervisorSettings(
                uri=f"qemu+unix:///system?socket={tmp_path}/none",
                node="h1",
                disks_dir=settings.disks_dir,
                console_dir=settings.console_dir,
                accel="tcg",
            ),
            lambda *_: None,
        )
        with pytest.raises(Unreachable, match="none"):
            await nowhere.start()
        await nowhere.close()

    play(scenario)


def test_libvirt_too_old(hosts: list[HostUnderTest], monkeypatch: pytest.MonkeyPatch) -> None:
    from lucos.hypervisors.libvirt import connection

    monkeypatch.setattr(connection, "LIBVIRT_MIN", 99)
    with pytest.raises(EnvironmentMissing, match="too old"):
        connection.Connection(hosts[0].uri, *[lambda *_: None] * 4)

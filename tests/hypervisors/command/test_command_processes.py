"""The driver `command` with a script whose guests only sleep. The disk service and the peer are fakes."""

from __future__ import annotations

import asyncio
import os
import signal
import socket
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from pathlib import Path
from queue import SimpleQueue
from threading import Event
from unittest.mock import MagicMock

import pytest
from msgspec.structs import replace

from hosts import wait_for
from lucos.actors.ports import Checkpoint, Perform, Performed, Reboot, SetSpec
from lucos.common.errors import LucError, OperationFailed, Refused, UnknownObject, Unreachable
from lucos.common.jsonlines import encode_line
from lucos.disks.migration.tunnel import Way
from lucos.disks.service.qemu_user import QemuUser
from lucos.hypervisors.command import driver, saved_memory
from lucos.hypervisors.command.adapter import CommandHypervisor
from lucos.hypervisors.command.handover import Arrivals
from lucos.hypervisors.command.machines import Processes
from lucos.hypervisors.command.process import Phase
from lucos.hypervisors.command.program import Program
from lucos.hypervisors.command.protocol import Described
from lucos.hypervisors.command.saved_memory import Head
from lucos.hypervisors.settings import HypervisorSettings
from lucos.hypervisors.watchdog import RecordsWatchdog, is_frozen, start_time_of
from lucos.lab.processes import PATIENCE_S
from lucos.model import Boot, DataDisk, Hardware, Kill, Migrate, Pause, Suspend, Unpause, VmSpec, VmState
from lucos.storage.protocol import Kept

VM, SPEC = "shop.db", VmSpec("shop.db", "shop", "debian", leased=True)
DISK = "11111111-2222-3333-4444-555555555555"
MOVE = Perform(1, Migrate(VM, "h1", "h2"), destination_address="there")
SCRIPT = """#!/bin/sh
cd "${0%/*}"; [ $1 = watch ] || echo $1 >>calls
case $1 in
    describe) echo '{"protocol": 1, "name": "sleeper", "user": "'$(id -un)'"}' ;;
    start) setsid sleep 600 & echo '{"pid": '$!'}' ;;
    usage) echo '{"cpus": 64, "memory_mib": 9000000, "free_mib": 8000000, "cpu_times_s": {"shop.db": 7}}' ;;
    clean) [ ! -e stuck ] ;;
    watch) printf '{"event": "%s"}\\n' watching loaded; exec sleep 600 ;;
esac
"""


class Host:
    def __init__(self, folder: Path) -> None:
        self.folder, self.disks = folder, MagicMock()
        for name in ("saved", "disks"):
            (folder / name).mkdir(parents=True)
        (folder / "program").write_text(SCRIPT)
        (folder / "program").chmod(0o700)
        self.settings = HypervisorSettings(
            "", "h1", folder / "disks", folder / "console", folder / "nbd", accel="tcg",
            guard=folder / "guard", driver="command", program=str(folder / "program"),
        )  # fmt: skip
        self.changes: SimpleQueue[str] = SimpleQueue()
        self.agents: list[Processes] = []

    def agent(self, name: str = "sleeper", *, bare_metal: bool = False) -> Processes:
        """A new one, as the last has died."""
        for earlier in self.agents:
            earlier.release()
        program, user = Program(self.settings.program), QemuUser(os.getuid(), os.getgid())
        described = Described(1, name, abilities=("memory",), bare_metal=bare_metal)
        parts = self.settings, program, described, "tcg", user, self.disks
        self.agents.append(Processes(*parts, lambda *said: self.changes.put(said[2]), lambda *_: None))
        return self.agents[-1]

    def booted(self) -> Processes:
        (machines := self.agent()).boot(SPEC, DISK, 0, "tcg")
        assert (self.calls(), self.change()) == (["start", "resume"], "started")
        return machines

    def calls(self) -> list[str]:
        """Since the last look."""
        said = (self.folder / "calls").read_text().split()
        (self.folder / "calls").write_text("")
        return said

    def change(self) -> str:
        return self.changes.get(timeout=PATIENCE_S)

    def close(self) -> None:
        for process in self.agents[-1:] and self.agents[-1].machines():
            with suppress(LucError):
                self.agents[-1].kill(process[1].id)


@pytest.fixture
def host(tmp_path_factory: pytest.TempPathFactory, monkeypatch: pytest.MonkeyPatch) -> Iterator[Host]:
    folder = tmp_path_factory.mktemp("h")  # short, for sockets
    monkeypatch.setattr("lucos.hypervisors.command.machines.MEETING", folder / "meeting")
    yield (host := Host(folder))
    host.close()


def test_the_next_agent_finds_a_vm_and_notices_its_crash(host: Host) -> None:
    pid = host.booted().find(VM).pid
    assert driver.running(host.settings) == {VM: f"kill -9 {pid}"}
    assert host.agent().machines() == [(DISK, replace(SPEC, uuid=DISK))]
    os.kill(pid, signal.SIGKILL)
    assert (host.change(), host.agents[-1].machines(), driver.running(host.settings)) == ("crashed", [], {})


def test_the_watchdog_freezes_a_vm_without_a_lease_and_no_stranger_with_its_number(host: Host) -> None:
    machines, watchdog = host.booted(), RecordsWatchdog(host.settings.guard, host.settings.records)
    process = machines.find(VM)
    birth = process.record.birth
    process.note(birth="1")
    assert not [*watchdog._vms()]
    process.note(birth=birth)
    watchdog.poll()
    wait_for(lambda: is_frozen(process.pid), PATIENCE_S, "the freeze")
    with pytest.raises(Refused, match="no lease"):
        machines.next_state(Suspend(VM, "h1"))
    machines.kill(VM)
    assert not start_time_of(process.pid)


def test_a_bare_metal_guest_has_the_hypervisor_s_memory_and_gets_no_lease(host: Host) -> None:
    machines = host.agent(bare_metal=True)
    with pytest.raises(Refused, match="needs fencing"):
        machines.boot(SPEC, DISK, 0, "tcg")
    machines.boot(replace(SPEC, leased=False, memory_mib=7_000_000), DISK, 0, "tcg")
    with pytest.raises(Refused, match="needs fencing"):
        machines.amend(VM, leased=True)
    assert machines.sample(set(), set()).vms[0].cpu_time_s == 7


def test_a_bare_metal_guest_runs_until_its_cleanup_succeeds(
    host: Host, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("lucos.hypervisors.command.process._RETRY_S", 0.05)
    (machines := host.agent(bare_metal=True)).boot(replace(SPEC, leased=False), DISK, 0, "tcg")
    (stuck := host.folder / "stuck").touch()
    try:
        os.kill(machines.find(VM).pid, signal.SIGKILL)
        wait_for(lambda: machines.sample(set(), set()).vms[0].trouble, PATIENCE_S, "a failed cleanup")
        assert (host.change(), host.changes.empty(), machines.state(VM)) == ("started", True, VmState.RUNNING)
        assert "program clean" in driver.running(host.settings)[VM]
    finally:
        stuck.unlink()
    assert (host.change(), driver.running(host.settings)) == ("crashed", {})


def move(host: Host, machines: Processes) -> None:
    """The destination hangs up when it is told to run the VM, and its disk service cannot be reached."""

    def destination() -> None:
        with door.accept()[0] as line, line.makefile("rb") as lines:
            lines.readline()
            line.sendall(b'{"failure": null}\n')
            while lines.readline() == b"wait\n":
                pass

    host.disks.has_left.return_value = False
    host.disks.withdraw.side_effect = Unreachable("h2 does not answer")
    with socket.socket(socket.AF_UNIX) as door, ThreadPoolExecutor(1) as thread:
        door.bind(way := str(host.folder / "way"))
        door.listen()
        thread.submit(destination)
        machines.migrate(VM, Way(way, "memory"), 0.0, MOVE)


@pytest.mark.parametrize("taken", [True, False])
def test_when_the_last_answer_of_a_move_is_lost_the_disk_decides(host: Host, taken: bool) -> None:
    with pytest.raises(Unreachable):
        move(host, host.booted())
    machines = host.agent()
    (process,) = machines.unsettled()
    with pytest.raises(Unreachable):
        machines.settle(process)
    with pytest.raises(Refused, match="confirm or deny the takeover"):
        machines.next_state(Unpause(VM, "h1"))
    assert (host.calls(), machines.state(VM)) == (["send"], VmState.PAUSED)
    host.disks.withdraw.side_effect = lambda *_: setattr(host.disks.has_left, "return_value", taken)
    machines.settle(process)
    assert (host.calls(), process.is_alive) == ((["clean"], False) if taken else (["abort", "resume"], True))
    assert (host.disks.gone.called, machines.unsettled()) == (taken, [])


@pytest.mark.parametrize(
    ("words", "withdrawn", "calls", "change"),
    [
        (b"go\n", False, ["start", "resume"], "arrived"),
        (b"go\n", True, ["start", "clean"], "migration-failed"),
        (b"wait\n", False, ["start", "clean"], "migration-failed"),
    ],
)
def test_a_vm_that_comes_runs_only_when_it_is_told_to_and_has_its_disk(
    host: Host, words: bytes, withdrawn: bool, calls: list[str], change: str
) -> None:
    machines = host.booted()
    head = Head.of("sleeper", machines.find(VM).record)
    machines.kill(VM)
    assert (host.calls(), host.change()) == (["clean"], "stopped")
    host.disks.acquire.side_effect = UnknownObject("no such disk") if withdrawn else None
    arrivals = Arrivals(host.settings.arrivals_socket, machines.admit, machines.take)
    with socket.socket(socket.AF_UNIX) as line, closing(arrivals):
        line.connect(str(host.settings.arrivals_socket))
        line.sendall(encode_line({"head": head, "meeting": "m"}) + words)
        line.shutdown(socket.SHUT_WR)
        assert (host.change(), host.change(), host.calls()) == ("incoming", change, calls)
    with pytest.raises(Refused, match="was saved by other, not by sleeper"):
        machines.admit(replace(head, hypervisor="other"), Path("m"))


def test_an_agent_that_stops_hands_no_vm_over(host: Host) -> None:
    """Its successor would read that the VM has stayed, and let it run."""
    machines = host.booted()
    process = machines.find(VM)
    process.send = lambda *_: machines.release() or 0.0
    with pytest.raises(OperationFailed, match="the agent stops"):
        move(host, machines)
    assert host.agent().find(VM).record.phase is Phase.SENDING


def test_the_next_agent_ends_a_vm_that_was_coming_in(host: Host) -> None:
    process = host.booted().find(VM)
    process.note(phase=Phase.INCOMING)
    assert (host.agent().machines(), process.is_alive) == ([], False)


def test_what_the_program_cannot_do_is_refused_before_anything_changes(host: Host) -> None:
    host.booted().release()
    uefi = VmSpec("shop.web", "shop", "debian", hardware=Hardware(firmware="uefi"))
    refusals = {
        "needs firmware = uefi, machine = q35, which the hypervisor sleeper lacks": Perform(
            1, Boot(uefi.id, "h1"), uefi
        ),
        "cannot suspend shop.db": Perform(1, Suspend(VM, "h1")),
        "cannot move shop.db while it runs": MOVE,
        "cannot save the memory": Checkpoint(1, VM, memory=True),
        "cannot reboot": Reboot(1, VM),
        "cannot attach or detach disks": SetSpec(
            1, replace(SPEC, workload="tick", disks=(DataDisk("data", 1),))
        ),
    }

    async def story() -> None:
        answers: asyncio.Queue = asyncio.Queue()
        hypervisor = CommandHypervisor(
            host.settings, lambda _, said: isinstance(said, Performed) and answers.put_nowait(said)
        )
        await hypervisor.start()
        try:
            for words, request in refusals.items():
                hypervisor.receive(request, "test")
                answer = await asyncio.wait_for(answers.get(), PATIENCE_S)
                assert (answer.kind, words in answer.error) == ("Refused", True), answer
        finally:
            await hypervisor.close()

    asyncio.run(story())
    assert set(host.calls()) <= {"describe", "resume"}
    assert host.agent().spec_of(VM).workload == "idle"


def test_a_vm_takes_orders_while_its_checkpoint_is_uploaded(
    host: Host, monkeypatch: pytest.MonkeyPatch
) -> None:
    host.booted().release()
    began, uploaded = Event(), Event()
    monkeypatch.setattr("lucos.hypervisors.common.adapter.Disks", lambda *_: host.disks)

    def upload() -> int:
        began.set()
        return uploaded.wait(PATIENCE_S) and 7

    host.disks.ask = lambda it: upload() if isinstance(it, Kept) else {}
    host.disks.step.return_value = None
    host.disks.equip.return_value = {}, SPEC
    host.disks.promise.return_value.__enter__.return_value[VM].disk = DISK.replace("1", "6")

    async def story() -> None:
        answers: asyncio.Queue = asyncio.Queue()
        hypervisor = CommandHypervisor(
            host.settings, lambda _, said: isinstance(said, Performed) and answers.put_nowait(said)
        )

        async def error_of(request: Perform | Checkpoint) -> str:
            hypervisor.receive(request, "test")
            return (await asyncio.wait_for(answers.get(), PATIENCE_S)).error

        await hypervisor.start()
        try:
            assert not await error_of(Perform(1, Pause(VM, "h1")))  # its guest has no agent to freeze it
            hypervisor.receive(Checkpoint(2, VM), "test")
            assert await asyncio.to_thread(began.wait, PATIENCE_S)
            for request in Checkpoint(3, VM), MOVE:
                assert "busy: checkpoint" in await error_of(request)
            for action in Unpause, Kill, Boot:
                assert not await error_of(Perform(4, action(VM, "h1"), SPEC))
            uploaded.set()
            assert (await asyncio.wait_for(answers.get(), PATIENCE_S)).version == 7
        finally:
            uploaded.set()
            await hypervisor.close()
            host.agent()  # which ends the VM

    asyncio.run(story())


def test_a_suspended_vm_waits_for_the_pool_of_its_memory(host: Host, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(saved_memory, "write", lambda _, head, path, __: path.write_bytes(encode_line(head)))
    monkeypatch.setattr(saved_memory, "feed", lambda *_: None)
    (pool := host.folder / "pools/fast.1").mkdir(parents=True)
    (pool / "pool").touch()
    host.booted().suspend(VM, pool.name)
    away = pool.rename(host.folder / "away")
    machines = host.agent()
    assert machines.state(VM) is VmState.SLEEPING
    with pytest.raises(OperationFailed, match="cannot be resumed"):
        machines.resume(VM, "tcg")
    away.rename(pool)
    machines.resume(VM, "tcg")
    assert (machines.uuid(VM), [*host.folder.glob("**/saved/*")]) == (DISK, [])


def test_the_log_of_a_talkative_guest_stays_short(host: Host) -> None:
    host.booted().release()
    (host.folder / "console").mkdir()
    log, older = host.folder / "console" / f"{VM}.log", host.folder / "console" / f"{VM}.log.0"

    def is_moved():
        return older.exists() and older.read_bytes().endswith(b"last")

    async def story() -> None:
        hypervisor = CommandHypervisor(host.settings, lambda *_: None)
        await hypervisor.start()
        try:
            await asyncio.to_thread(wait_for, is_moved, PATIENCE_S, "the older log")
        finally:
            await hypervisor.close()

    with log.open("ab", buffering=0) as guest:
        guest.write(b"." * 5 * 2**20 + b"last")
        asyncio.run(story())
        guest.write(b"next")
    assert (older.stat().st_size, older.read_bytes()[-4:], log.read_bytes()) == (2 * 2**20, b"last", b"next")
    host.agent()  # which ends the VM

"""Freezes and thaws, with a scripted agent behind the errors of libvirt 9 and 11."""

from __future__ import annotations

import asyncio
import errno
import json
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock, Mock

import libvirt
import pytest

from lucos.actors.ports import Checkpoint, Hold
from lucos.common.errors import OperationFailed
from lucos.hypervisors.common.checkpoints import MARK, Checkpoints
from lucos.hypervisors.common.guest import fsfreeze
from lucos.hypervisors.libvirt.guest.agent import GuestAgents, NoAgent
from lucos.model import VmSpec, VmState
from lucos.model.vm.data_disk import OF_DISK
from lucos.storage import protocol
from support.virtual_time import in_virtual_time
from support.waiting import until

VM = "ve.a"
LATE = {"libvirt 9": libvirt.VIR_ERR_AGENT_UNRESPONSIVE, "libvirt 11": 112}


def failure(code: int, text: str) -> libvirt.libvirtError:
    error = libvirt.libvirtError(text)
    error.err = code, libvirt.VIR_FROM_QEMU, text
    return error


class Guest:
    """A domain and its agent. From the freeze on, the next `late` requests time out."""

    def __init__(self, late_code: int) -> None:
        self.late_code = late_code
        self.connected, self.silent, self.frozen = True, False, False
        self.late, self.metadata = 0, ""
        self.errors: dict[str, str] = {}
        self.marked_frozen: list[bool] = []

    def XMLDesc(self) -> str:  # noqa: N802
        state = "connected" if self.connected else "disconnected"
        channel = f"<channel><target name='org.qemu.guest_agent.0' state='{state}'/></channel>"
        return f"<domain><metadata>{self.metadata}</metadata><devices>{channel}</devices></domain>"

    def setMetadata(self, _kind: int, element: str | None, _key: str, uri: str) -> None:  # noqa: N802
        self.metadata = element.replace("/>", f" xmlns='{uri}'/>") if element else ""

    def serve(self, _domain: Any, question: str, _timeout_s: int, _flags: int) -> str:
        command = json.loads(question)["execute"]
        if not self.connected or self.silent:
            raise failure(libvirt.VIR_ERR_AGENT_UNRESPONSIVE, "Gast-Agent antwortet nicht")
        self.frozen |= command.endswith("-freeze") and command not in self.errors
        if self.frozen and self.late:
            self.late -= 1
            raise failure(self.late_code, "Gast-Agent antwortet nicht")
        self.frozen &= not command.endswith("-thaw")
        if command in self.errors:
            raise failure(libvirt.VIR_ERR_INTERNAL_ERROR, f"Befehl '{command}': {self.errors[command]}")
        status = "frozen" if self.frozen else "thawed"
        return json.dumps({"return": status if command.endswith("-status") else 1})


Play = Callable[[Callable[[Callable[[], Checkpoints]], Awaitable[Any]]], Any]


@pytest.fixture(params=LATE)
def guest(request: pytest.FixtureRequest) -> Guest:
    return Guest(LATE[request.param])


@pytest.fixture
def play(guest: Guest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Play:
    """Run a story, which gets a function that starts a host's agent."""
    domains, disks = Mock(), Mock()
    domains.state.return_value, domains.find.return_value = VmState.RUNNING, guest
    domains.spec_of.return_value, domains.saved_memory.return_value = VmSpec(VM, "ve", "mini"), None

    def ask(request: object) -> int:
        if isinstance(request, protocol.Mark):
            guest.marked_frozen.append(guest.frozen)
        return 1

    disks.ask = ask
    monkeypatch.setattr("libvirt.open", lambda _: Mock(lookupByName=lambda _: guest))
    monkeypatch.setattr("libvirt_qemu.qemuAgentCommand", guest.serve)
    monkeypatch.setattr(fsfreeze, "_POLL_S", 0.001)

    async def call(_vm: str, work: Callable[[Any], Any], _pool: Any = None) -> Any:
        await asyncio.sleep(0)
        return work(domains)

    def start() -> Checkpoints:
        checkpoints = Checkpoints(tmp_path, call, disks, Mock(), GuestAgents(Mock(), call))
        checkpoints.start()
        checkpoints.freezes.found(VM)
        return checkpoints

    return lambda story: asyncio.run(asyncio.wait_for(story(start), 60))


async def note_of(start: Callable[[], Checkpoints]) -> str:
    return (await start().take(Checkpoint(1, VM))).note


def test_a_slow_freeze_is_awaited(guest: Guest, play: Play) -> None:
    guest.late = 6
    assert (play(note_of), guest.marked_frozen, guest.frozen) == ("", [True], False)


@pytest.mark.parametrize(
    ("change", "why"),
    [
        ({"connected": False}, "runs no qemu-guest-agent"),
        ({"silent": True}, "does not answer"),
        ({"errors": {"guest-fsfreeze-freeze": "has been disabled"}}, "says: has been disabled"),
        ({"errors": {"guest-fsfreeze-thaw": "fsfreeze is limited up to 10 seconds"}}, "up to 10 seconds"),
    ],
)
def test_a_checkpoint_says_why_it_is_not_frozen(guest: Guest, play: Play, change: Any, why: str) -> None:
    vars(guest).update(change)
    note = play(note_of)
    assert note.startswith("not frozen: ")
    assert note.endswith(why)
    assert not guest.frozen


def test_a_freeze_that_ends_too_late_is_thawed(
    guest: Guest, play: Play, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(fsfreeze, "FREEZE_S", 0.0)
    guest.late = 8

    async def story(start: Callable[[], Checkpoints]) -> None:
        assert "did not finish the freeze" in await note_of(start)
        assert guest.frozen
        await until(lambda: not guest.frozen and not guest.metadata)

    play(story)


def test_the_next_agent_thaws_a_guest_that_was_released_in_its_freeze(guest: Guest, play: Play) -> None:
    guest.late = 10**9

    async def story(start: Callable[[], Checkpoints]) -> None:
        first = start()
        hold = asyncio.create_task(first.take(Hold(1, VM, 7, 600.0)))
        await until(lambda: guest.frozen)
        await first.close()
        await hold
        guest.late = 0
        start()
        await until(lambda: not guest.frozen and not guest.metadata)

    play(story)


def test_the_next_agent_thaws_what_one_that_died_has_frozen(guest: Guest, play: Play) -> None:
    async def story(start: Callable[[], Checkpoints]) -> None:
        await start().take(Hold(1, VM, 7, 600.0))
        assert guest.frozen
        start()
        await until(lambda: not guest.frozen)

    play(story)


# --- pauses ----------------------------------------------------------------------------------------------


class Paused:
    """A host whose VM has no agent and two disks. Its pause lasts `flush_s`."""

    def __init__(self, folder: Path, flush_s: float = 0.0) -> None:
        self.flush_s, self.state, self.copying = flush_s, VmState.RUNNING, False
        self.domains = Mock(state=lambda _: self.state, pause=self.pause, unpause=self.unpause)
        self.domains.saved_memory.return_value = None
        self.domains.abort.side_effect = lambda _: setattr(self, "copying", False)
        agents = Mock(ask=AsyncMock(side_effect=NoAgent("")))
        self.checkpoints = Checkpoints(folder, self.call, Mock(), Mock(), agents)

    async def call(self, _vm: str, work: Callable[[Any], Any], _pool: Any = None) -> Any:
        before, result = self.state, work(self.domains)
        await asyncio.sleep(self.flush_s if (before, self.state) == (VmState.RUNNING, VmState.PAUSED) else 0)
        return result

    def pause(self, _vm: str) -> None:
        self.state = VmState.PAUSED

    def unpause(self, _vm: str) -> None:
        if self.copying:
            raise OperationFailed("Timed out during operation: cannot acquire state change lock")
        self.state = VmState.RUNNING


@pytest.fixture
def two_disks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(
        "lucos.hypervisors.common.checkpoints.names_of", lambda *_: dict.fromkeys("ab", (VM, ""))
    )


@pytest.mark.usefixtures("two_disks")
def test_a_single_vm_may_be_slow_to_pause(tmp_path: Path) -> None:
    host = Paused(tmp_path, flush_s=200.0)
    assert in_virtual_time(host.checkpoints.take(Checkpoint(1, VM)))[0].images
    assert host.state is VmState.RUNNING


def test_a_checkpoint_of_the_boot_disk_saves_no_data_disk(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    names = {"a": (VM, ""), "b": (f"sales{OF_DISK}", "")}
    monkeypatch.setattr("lucos.hypervisors.common.checkpoints.names_of", lambda *_: names)
    assert not in_virtual_time(Paused(tmp_path).checkpoints.take(Checkpoint(1, VM, boot_only=True)))[0].images


def test_a_hold_ends_also_if_the_drive_has_turned_read_only(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def story() -> None:
        host = Paused(tmp_path)
        await host.checkpoints.take(Hold(1, VM, 7, 5.0, still=True))
        with monkeypatch.context() as drive:
            drive.setattr(Path, "unlink", Mock(side_effect=OSError(errno.EROFS, "Read-only file system")))
            await host.checkpoints.let_go(VM, 7)
            assert (host.state, host.checkpoints.holder(VM)) == (VmState.RUNNING, 0)
            host.pause(VM)  # by its owner, so the marker that is left must not resume it
            await host.checkpoints.halt(VM)
            assert host.state is VmState.PAUSED
        await asyncio.sleep(5.0)
        assert not [*tmp_path.iterdir()]

    in_virtual_time(story())


def test_a_hold_lasts_while_it_is_renewed(tmp_path: Path) -> None:
    async def story() -> None:
        host = Paused(tmp_path)
        await host.checkpoints.take(Hold(1, VM, 7, 5.0, still=True))
        for number, state in ((7, VmState.PAUSED), (7, VmState.PAUSED), (8, VmState.RUNNING)):
            host.checkpoints.renew(VM, number)
            await asyncio.sleep(4.0)
            assert host.state is state

    in_virtual_time(story())


@pytest.mark.usefixtures("two_disks")
def test_a_checkpoint_says_that_its_freeze_has_lapsed(tmp_path: Path) -> None:
    async def story() -> str:
        checkpoints = Paused(tmp_path).checkpoints
        await checkpoints.take(Hold(1, VM, 7, 15.0))
        await asyncio.sleep(20.0)
        await checkpoints.take(Hold(2, VM, 7, 5.0, still=True))
        return (await checkpoints.take(Checkpoint(3, VM, hold=7))).note

    assert in_virtual_time(story())[0] == "not frozen: it was released while it waited for the other VMs"


def test_the_next_agent_resumes_a_vm_whose_memory_is_still_being_copied(tmp_path: Path) -> None:
    async def story() -> VmState:
        host = Paused(tmp_path)
        host.state, host.copying = VmState.PAUSED, True
        (tmp_path / f"{VM}{MARK}").touch()
        host.checkpoints.start()
        await asyncio.sleep(60.0)
        return host.state

    assert in_virtual_time(story())[0] is VmState.RUNNING

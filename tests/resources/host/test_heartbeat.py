"""Which guests a host ends for want of a heartbeat, and which it must not."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any
from unittest.mock import Mock

import pytest

from lucos.actors.ports import AGENT_PORT, MINI_PORT, Perform, Pinged, VmSample
from lucos.hypervisors.libvirt.xml import domain
from lucos.model import VmSpec, VmState
from lucos.resources.host.guest_heartbeat import AGENT_SILENCE_MIN_S, BUSY, NO_AGENT, SILENT, Heartbeats
from lucos.resources.host.kills import Kills

VM = "ve.a"
Guest = Callable[[float], Pinged | None]


def alive(_: float) -> Pinged:
    return Pinged(0, True, port=AGENT_PORT)


def silent(_: float, **counters: Any) -> Pinged:
    return Pinged(0, False, port=AGENT_PORT, **counters)


class Host:
    """The world and the hypervisor of `Heartbeats`, with one VM."""

    node = "h1"

    def __init__(self, *, leased: bool = True) -> None:
        self.time_s = self.due_s = 0.0
        self.events: list[str] = []
        self.ended = False
        sample = VmSample(VmSpec(VM, "ve", "debian", leased=leased, heartbeat_s=1.0), VmState.RUNNING)
        inventory = Mock(present=lambda: [sample], get=lambda _: sample)
        self.kills = Kills(self, self, inventory)
        self.heartbeats = Heartbeats(self, self, inventory, (), self.kills)
        self.heartbeats.poll()

    def now_s(self) -> float:
        return self.time_s

    def after(self, delay_s: float, _pulse: object) -> None:
        self.due_s = self.time_s + delay_s

    def emit(self, kind: str, *_: str) -> None:
        self.events.append(kind)

    def ask(self, _to: str, question: Any, _timeout_s: float, then: Any) -> None:
        if isinstance(question(0), Perform):
            self.ended = True
        else:
            then(self._guest(self.time_s))

    def ends(self, guest: Guest, within_s: float = 3600.0) -> bool:
        self._guest, until_s = guest, self.time_s + within_s
        while self.due_s <= until_s and not self.ended:
            self.time_s = self.due_s
            self.heartbeats.beat(VM)
        return self.ended


@pytest.fixture
def host() -> Host:
    host = Host()
    assert not host.ends(alive, 30.0)
    return host


def test_a_hung_guest_is_ended_but_not_while_it_may_wait_for_its_disk(host: Host) -> None:
    assert not host.ends(silent, domain._DISK_RETURNS_S + 30.0)
    assert host.heartbeats.note(VM) == SILENT
    assert host.ends(silent, 60.0)
    assert host.events == ["vm.no-heartbeat", "vm.hung"]
    assert host.kills.changed(VM, "stopped") == "crashed"


@pytest.mark.parametrize(
    ("guest", "note"),
    [
        pytest.param(lambda _: Pinged(0, False), NO_AGENT, id="its agent was stopped"),
        pytest.param(lambda now_s: silent(0, io_count=int(now_s / 100)), BUSY, id="its agent is busy"),
        pytest.param(lambda now_s: silent(0, run_delay_s=0.95 * now_s), SILENT, id="the host is starved"),
        pytest.param(lambda _: Pinged(0, True), "", id="libvirtd fails"),
        pytest.param(lambda _: None, "", id="libvirtd hangs"),
    ],
)
def test_a_healthy_guest_is_not_ended(host: Host, guest: Guest, note: str) -> None:
    assert not host.ends(guest)
    assert host.heartbeats.note(VM) == note
    assert not host.ends(alive, 30.0)
    assert host.events == (["vm.no-heartbeat", "vm.heartbeat"] if note else [])


def test_a_guest_must_answer_again_after_a_reboot_or_a_stop_of_its_agent(host: Host) -> None:
    host.heartbeats.changed(VM, "rebooted")
    assert not host.ends(silent)
    assert not host.ends(alive, 30.0)
    assert not host.ends(lambda _: Pinged(0, False), 30.0)
    assert not host.ends(silent)


def test_a_pause_for_the_disk_restarts_the_count(host: Host) -> None:
    for _ in range(3):
        assert not host.ends(silent, AGENT_SILENCE_MIN_S - 30.0)
        host.heartbeats.changed(VM, "paused")


def test_frequent_checkpoints_do_not_hide_a_hang(host: Host) -> None:
    assert host.ends(lambda now_s: Pinged(0, True) if now_s % 60 < 20 else silent(0))


def test_a_vm_that_would_not_start_again_is_only_reported() -> None:
    host = Host(leased=False)
    assert not host.ends(alive, 30.0)
    assert not host.ends(silent)
    assert host.events == ["vm.no-heartbeat"]


def test_the_mini_guest_is_ended_after_three_misses(host: Host) -> None:
    assert not host.ends(lambda _: Pinged(0, True, port=MINI_PORT), 30.0)
    assert not host.ends(lambda _: Pinged(0, False, port=MINI_PORT), 2.0)
    assert host.ends(lambda _: Pinged(0, False, port=MINI_PORT), 1.0)

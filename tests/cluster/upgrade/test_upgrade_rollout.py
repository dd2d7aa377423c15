"""The order of an upgrade, and where it stops. The hosts are played; tests/servers has real ones."""

from __future__ import annotations

from contextlib import closing, suppress
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from lucos.api import requests
from lucos.api.answers import DrainReport, Finding, NodeRow, OperationRow, Status, VmRow
from lucos.api.releases import HostRelease
from lucos.cluster.upgrade.package import Package
from lucos.cluster.upgrade.rollout import PIECE_BYTES, Rollout
from lucos.common.errors import OperationFailed, Refused, Unreachable
from lucos.disks.replication.copy_counter import ConfiguredStore
from lucos.images.blobs import Blobs
from support.images.memory_store import MemoryStore

OLD, NEW = "0.9.0+1", "0.10.0+2"
AWAY_S = 30.0


class Hosts:
    """h1 to h3, as the agent of h2 shows them. `done` lists what was done to them."""

    def __init__(self, folder: Path) -> None:
        self.package = Package(folder / "luc new.deb", NEW, "amd64", "", "0.9.0")
        self.package.path.write_bytes(bytes(range(256)) * (PIECE_BYTES // 100))
        self.all = {
            node: HostRelease(node, version=OLD, installed=OLD, installs=True) for node in ("h1", "h2", "h3")
        }
        self.now_s, self.interrupts_s = 0.0, float("inf")
        self.done: list[str] = []
        self.said: list[str] = []
        self.devices: dict[str, int] = {}
        self.sick: set[str] = set()
        self.severity = Status.ERROR
        self.stuck: dict[str, str] = {}
        self.at_risk_until_s = self.moves_until_s = 0.0
        self.harms = self.store_risk = ""
        self.back_s: dict[str, float] = {}
        self.comes_back: dict[str, dict[str, Any]] = {}
        self.absence = "left"
        self._sent = b""

    def upgrade(self, renew_lock: Any = lambda: None, **options: Any) -> str:
        client: Any = self
        hands = {"now_s": lambda: self.now_s, "sleep": self._sleep}
        return Rollout(client, self.package, self.said.append, **hands | options).run(renew_lock)

    def leave(self, node: str, what: str, **changes: Any) -> None:
        assert all(map(self._is_up, self.all)), "two hosts are away at once"
        self.done.append(f"{what} {node}")
        new = {"version": NEW, "installed": NEW, "installs": True} | changes
        self.all[node] = replace(self.all[node], **new | self.comes_back.get(node, {}))
        self.back_s[node] = self.now_s + AWAY_S

    def _sleep(self, time_s: float) -> None:
        self.now_s += time_s
        if self.now_s > self.interrupts_s:
            self.interrupts_s = float("inf")
            raise KeyboardInterrupt

    def _is_up(self, node: str) -> bool:
        return self.now_s >= self.back_s.get(node, 0.0)

    def _findings(self, nodes: set[str]) -> list[Finding]:
        sick = (node for node in sorted(self.sick & nodes) if self.all[node].version == NEW)
        return [Finding(node, "disks", self.severity, "does not answer", "restart it") for node in sick]

    def call(self, request: requests.Request[Any], **_: Any) -> Any:
        if not self._is_up("h2"):
            raise Unreachable("no agent answers")
        match request:
            case requests.Ping():
                return {"node": "h2"}
            case requests.Releases(node=node):
                return [
                    h if self._is_up(n) else HostRelease(n) for n, h in self.all.items() if node in ("", n)
                ]
            case requests.Nodes():
                return [
                    NodeRow(node, "", "alive" if self._is_up(node) else self.absence, "") for node in self.all
                ]
            case requests.Ps():
                risk = "its replica is behind" * (self.now_s < self.at_risk_until_s) or self.store_risk
                trouble = "its disk does not answer" * (f"install {self.harms}" in self.done)
                goal = "h3" * (self.now_s < self.moves_until_s)
                row = VmRow("a.b", "a", "running", "h1", 1, 1, 0, 0, "", "", goal, "", trouble, at_risk=risk)
                return [replace(row, devices=self.devices)]
            case requests.Doctor():
                return self._findings({*self.all})
            case requests.ExamineHost(node=node):
                return self._findings({node})
            case requests.SendPackage(offset=offset, data=data):
                self._sent = self._sent[:offset] + data
            case requests.InstallPackage(node=node):
                assert self._sent == self.package.path.read_bytes()
                self.leave(node, "install")
            case requests.Drain(node=node):
                assert self.now_s >= self.at_risk_until_s
                assert request.restart_vms == bool(self.devices)
                self.done.append(f"drain {node}")
                return DrainReport(node, (), self.stuck)
            case requests.RebootHost(node=node, now=True):
                assert request.downtime == bool(self.all[node].needed)
                self.leave(node, "reboot", rebooted=True)
        return None


@pytest.fixture
def hosts(tmp_path: Path) -> Hosts:
    return Hosts(tmp_path)


INSTALLS = ["install h1", "install h3", "install h2"]
REBOOTS = [f"{step} {node}" for node in ("h1", "h3", "h2") for step in ("drain", "reboot")]


@pytest.mark.parametrize("after_s", [10, 40, 70, 100, 130])
def test_each_host_is_taken_once_and_the_leading_one_last_also_after_ctrl_c(
    hosts: Hosts, after_s: int
) -> None:
    hosts.interrupts_s = after_s
    with pytest.raises(KeyboardInterrupt):
        hosts.upgrade(reboot=True)
    hosts.now_s = max(hosts.now_s, hosts.back_s.get("h2", 0.0))
    assert hosts.upgrade(reboot=True).endswith("h2 reboots, and then takes VMs again")
    hosts.now_s += AWAY_S
    assert hosts.upgrade(reboot=True) == f"all hosts run luc {NEW}, and have rebooted with it"
    assert hosts.done == INSTALLS + REBOOTS


def test_the_new_releases_warnings_are_printed_once_and_stop_nothing(hosts: Hosts) -> None:
    hosts.sick, hosts.severity = {"h1", "h2"}, Status.WARNING
    hosts.upgrade(reboot=True)
    assert hosts.done == INSTALLS + REBOOTS
    at = hosts.said.index("warning: h1, h2: disks: does not answer")
    assert hosts.said[at + 1 : at + 3] == ["  to repair there: restart it", "h1: draining"]


def test_it_stops_at_a_host_that_is_not_healthy_and_does_not_pass_it_later(hosts: Hosts) -> None:
    hosts.sick = {"h1"}
    for stops in ("the upgrade stops at h1", "no host was changed"):
        with pytest.raises(OperationFailed, match=f"{stops}: h1 fails the check disks") as stopped:
            hosts.upgrade()
        assert "--ignore disks" in stopped.value.hint
        assert hosts.done == INSTALLS[:1]
    hosts.upgrade(ignore=("disks",))
    assert hosts.done == INSTALLS


@pytest.mark.parametrize(
    ("back", "said"),
    [
        ({"version": ""}, "h3 does not answer"),
        ({"version": OLD, "failure": "apt has failed"}, "apt has failed"),
    ],
)
def test_it_stops_at_a_host_that_does_not_get_the_package(hosts: Hosts, back: Any, said: str) -> None:
    hosts.comes_back["h3"] = back
    with pytest.raises(OperationFailed, match=f"the upgrade stops at h3: {said}"):
        hosts.upgrade()
    assert hosts.done == INSTALLS[:2]


@pytest.mark.parametrize(
    ("h3", "said"),
    [
        ({"version": "0.10.0+3"}, "a host cannot go back"),
        ({"version": "0.8.0+3"}, "a rolling upgrade to this package starts from 0.9.0"),
        ({"architecture": "arm64"}, "h3 is arm64"),
        ({"obstacle": "it came by pip"}, "it came by pip"),
        ({"needed": "the registry does not work without h3"}, "h3 cannot reboot without downtime"),
        ({"version": ""}, "h3 does not answer"),
    ],
)
def test_no_host_is_touched_if_one_cannot_follow(hosts: Hosts, h3: Any, said: str) -> None:
    hosts.all["h3"] = replace(hosts.all["h3"], **h3)
    with pytest.raises((Refused, OperationFailed), match=said):
        hosts.upgrade(reboot=True)
    assert not hosts.done


def test_only_a_host_that_its_site_needs_reboots_without_a_drain(hosts: Hosts) -> None:
    hosts.all["h3"] = replace(hosts.all["h3"], needed="the registry does not work without h3")
    hosts.upgrade(reboot=True, downtime=True)
    assert hosts.done == INSTALLS + [step for step in REBOOTS if step != "drain h3"]


def test_a_host_waits_for_a_vm_that_moves_however_long(hosts: Hosts) -> None:
    hosts.moves_until_s = 5000.0
    hosts.upgrade()
    assert hosts.back_s["h1"] > hosts.moves_until_s
    assert "  waiting: a.b migrates to h3" in hosts.said


def test_a_host_waits_for_a_vm_from_another_site(hosts: Hosts) -> None:
    hosts.all["h3"], hosts.interrupts_s = replace(hosts.all["h3"], arrivals=("lyon/shop.db",)), 5000.0
    with pytest.raises(KeyboardInterrupt):
        hosts.upgrade()
    assert (hosts.done, hosts.said[-1]) == (INSTALLS[:1], "  waiting: lyon/shop.db migrates to h3")


def test_a_host_waits_for_its_backups_unless_they_are_ignored(hosts: Hosts) -> None:
    hosts.all["h3"], hosts.interrupts_s = replace(hosts.all["h3"], backup_jobs=1), 5000.0
    with pytest.raises(KeyboardInterrupt):
        hosts.upgrade()
    assert hosts.done == INSTALLS[:1]
    hosts.upgrade(ignore=("backups",))
    assert hosts.done == INSTALLS


def test_it_stops_at_a_host_that_harms_the_guest_of_another(hosts: Hosts) -> None:
    hosts.harms = "h3"
    with pytest.raises(OperationFailed, match=r"stops at h3: a\.b is .*its disk does not answer"):
        hosts.upgrade()
    assert hosts.done == INSTALLS[:2]


def test_a_host_reboots_only_when_it_is_empty_and_replicas_are_in_sync(hosts: Hosts) -> None:
    hosts.at_risk_until_s, hosts.stuck = 5000.0, {"a.b": "no room"}
    with pytest.raises(OperationFailed, match=r"before h1 reboots: these cannot leave it: a.b \(no room\)"):
        hosts.upgrade(reboot=True)
    assert hosts.done == [*INSTALLS, "drain h1"]


def test_reboots_do_not_wait_for_a_store_that_is_configured_with_one_copy(hosts: Hosts) -> None:
    with closing(Blobs([MemoryStore("luc://h1:7000")])) as blobs:
        (hosts.store_risk,) = ConfiguredStore(blobs).risks([None])
    assert hosts.store_risk
    hosts.at_risk_until_s, hosts.interrupts_s = 500.0, 5000.0
    with suppress(KeyboardInterrupt):  # the administrator gives up
        hosts.upgrade(reboot=True)
    assert hosts.done == INSTALLS + REBOOTS


def test_a_vm_with_devices_stops_reboots_before_any_host_changes(hosts: Hosts) -> None:
    hosts.devices = {"a100": 1}
    with pytest.raises(Refused, match="cannot migrate live off h1"):
        hosts.upgrade(reboot=True)
    assert hosts.done == []
    hosts.upgrade(reboot=True, restart_vms=True)
    assert hosts.done == INSTALLS + REBOOTS


def test_it_waits_for_a_host_that_takes_minutes_to_wake(hosts: Hosts) -> None:
    hosts.absence, hosts.back_s["h3"] = "waking", 600.0
    hosts.upgrade()
    assert hosts.said[0] == "  waiting: h3 is waking"
    assert hosts.done == INSTALLS


def test_it_changes_nothing_if_a_host_fails_to_wake(hosts: Hosts) -> None:
    hosts.absence, hosts.back_s["h3"] = "wake-failed", float("inf")
    with pytest.raises(OperationFailed, match="no host was changed: h3 failed to wake"):
        hosts.upgrade()
    assert not hosts.done


def test_ctrl_c_cancels_the_drain(hosts: Hosts) -> None:
    call, hosts.operation_id = hosts.call, "3f9c"

    def interrupted(request: requests.Request[Any], key: str = "", **_: Any) -> Any:
        if isinstance(request, requests.Drain):
            assert key, "without a key, the drain's operation ends with its connection"
            raise KeyboardInterrupt
        if isinstance(request, requests.CancelOperation):
            hosts.done.append(f"cancel {request.id}")
            return OperationRow(request.id, "drain", "h1", "root", "h2", 0.0)
        return call(request)

    hosts.call = interrupted
    with pytest.raises(KeyboardInterrupt):
        hosts.upgrade(reboot=True)
    assert hosts.done == [*INSTALLS, "cancel 3f9c"]


@pytest.mark.parametrize("steps", range(len(INSTALLS + REBOOTS)))
def test_no_step_follows_the_loss_of_the_lock(hosts: Hosts, steps: int) -> None:
    def renew_lock() -> None:
        if len(hosts.done) >= steps:
            raise Refused("luc cluster upgrade runs on h3")

    with pytest.raises(OperationFailed, match="lock is lost: luc cluster upgrade runs on h3"):
        hosts.upgrade(renew_lock, reboot=True)
    assert hosts.done == (INSTALLS + REBOOTS)[:steps]


def test_an_election_after_each_step_only_delays_the_next(hosts: Hosts) -> None:
    def renew_lock() -> None:
        if hosts.now_s < max(hosts.back_s.values(), default=0.0) + 30:
            raise Unreachable("registry: no leader")

    hosts.upgrade(renew_lock, reboot=True)
    assert hosts.done == INSTALLS + REBOOTS
    assert "  waiting: registry: no leader" in hosts.said

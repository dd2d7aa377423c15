"""VMs and jobs with devices, from the command line to a simulated cluster."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

import lucos
from lucos.api import requests
from lucos.api.client import Client
from lucos.common.releases import PREVIOUS_RELEASE
from lucos.control.roster import Named
from lucos.model.vm.fields import WITH_OPTION
from lucos.model.vm.hardware import TUNING, Hardware
from lucos.resources.schedulers.strategies import STRATEGIES, SchedulerSettings
from lucos.simulator.invariants.cluster import Invariants
from support.machines.device_cluster import device_cluster
from support.simulated_agent import SimulatedAgent

POLICIES = ("consolidation", "fcfs", "easy")
slow = pytest.mark.slow


class Admin:
    def __init__(self, luc: Callable[..., Any], folder: Path) -> None:
        self._luc, self._folder = luc, folder

    def hosts(self, *counts: int, **options: Any) -> None:
        self.cluster = device_cluster(*counts, **options)
        self.invariants = Invariants(self.cluster, "light")
        self.agent = SimulatedAgent(self._folder / "agent.sock", SchedulerSettings(), luc=self.cluster)

    def __call__(self, line: str, *, fails: bool = False) -> str:
        ran = self._luc(*line.split())
        assert bool(ran.code) == fails, ran
        return " ".join((ran.out + ran.err).split())

    def file(self, name: str, keys: str) -> Path:
        path = self._folder / f"{name}.luc"
        path.write_text(f'[ve]\nname = "{name}"\nimage = "mini"\n[[vm]]\nname = "{name}"\n{keys}\n')
        return path

    def submit(self, name: str, count: int, keys: str = "") -> None:
        path = self.file(name, f"devices = {{ a100 = {count} }}\n" * bool(count) + keys)
        self(f"job submit {path}")

    def fill(self, host: str) -> None:
        self("launch mini big --memory 3g")
        self(f"migrate big {host}")

    def where(self, after_s: float = 0.0) -> dict[str, str]:
        self.agent.pass_time(after_s)
        return {vm.partition(".")[0]: hosts[0] for vm, hosts in self.cluster.fleet.running().items()}

    def events(self, name: str) -> list[str]:
        return [it.kind for it in self.cluster.simulation.events if it.subject == f"{name}.{name}"]


@pytest.fixture
def admin(luc: Callable[..., Any], tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Admin]:
    monkeypatch.setenv("LUC_SOCKET", str(tmp_path / "agent.sock"))
    yield (admin := Admin(luc, tmp_path))
    admin.agent.close()
    assert (admin.invariants.broken, admin.cluster.simulation.failures) == ([], [])


def test_devices_are_counted_and_pin_their_vm(admin: Admin) -> None:
    admin.hosts(0, 2)
    assert "there are: a100" in admin("launch mini x --device h100", fails=True)
    assert "3 a100 devices, and no host has more than 2" in admin("launch mini x --device a100=3", fails=True)
    assert "is not CLASS" in admin("launch mini x --device a100=-1", fails=True)
    admin("launch mini a --device a100=2")
    assert "luc device ls" in admin("launch mini b --device a100", fails=True)
    before = admin.events("a")
    for line in ("migrate a h1", "migrate a", "suspend a", "checkpoint create a --memory"):
        assert "a.a has host devices, so it cannot" in admin(line, fails=True)
    assert (admin.events("a"), admin.where()) == (before, {"a": "h2"})
    admin("checkpoint create a")
    admin("stop a")
    admin("launch mini b --device a100")


@slow
def test_files_that_would_save_memory_are_refused(admin: Admin) -> None:
    admin.hosts(2)
    for command, table in (
        ("run", "[reliability]\ncheckpoint_every_s = 600\ncheckpoint_memory = true"),
        ("deploy", '[fleet]\nstart = "clone"'),
    ):
        path = admin.file("a", "devices = { a100 = 1 }\n" + table)
        assert "has host devices" in admin(f"{command} {path}", fails=True)
    assert not admin.where()


@slow
def test_a_change_of_devices_takes_a_reboot(admin: Admin) -> None:
    admin.hosts(0, 2)
    admin("launch mini a --memory 2g")
    admin("migrate a h1")
    admin.fill("h2")
    assert "device class h100" in admin("set a --device h100 --yes", fails=True)
    assert "devices.a100" in admin("set a --device a100=2 --yes")
    assert admin.where(10)["a"] == "h1"
    admin("reboot a")
    assert admin.where() == {"a": "h2", "big": "h1"}
    admin("set a --device a100=1 --yes --reboot")
    admin("launch mini b --device a100")
    admin("set b --device a100=0 --yes --reboot")
    assert [row.id for row in Client().call(requests.Ps()) if row.devices] == ["a.a"]


@slow
@pytest.mark.parametrize("command", ["run", "apply --yes", "deploy"])
def test_an_ordinary_vm_makes_space(admin: Admin, command: str) -> None:
    admin.hosts(0, 1)
    admin.fill("h2")
    path = admin.file("a", "memory_mib = 2048\ndevices = { a100 = 1 }")
    admin(f"{command} {path}")
    assert admin.where() == {"big": "h1", "a": "h2"}


@slow
def test_failover_needs_a_free_device(admin: Admin) -> None:
    admin.hosts(0, 1, 1)
    admin("launch mini a --device a100 --memory 2g --restart")
    admin("launch mini b --device a100 --restart")
    was = admin.where(30)
    assert "needs 1 a100 device" in admin("check --lose 1", fails=True)
    admin.fill(was["b"])
    admin.cluster.crash_host(was["a"])
    assert "a" not in admin.where(60)
    admin("stop b")
    assert admin.where(300) == {"a": was["b"], "big": "h1"}


@slow
@pytest.mark.parametrize("strategy", sorted({*STRATEGIES} - {"none"}))
def test_schedulers_move_the_others_off_an_overloaded_host(admin: Admin, strategy: str) -> None:
    admin.hosts(2, 2, 0, strategy=strategy)
    admin("launch mini a --device a100=2 --cpus 4")
    admin("launch mini b --cpus 4 --memory 1g")
    home = admin.where()["a"]
    admin(f"migrate b {home}")
    admin.cluster.fleet.set_demand("a.a", 230.0)
    admin.cluster.fleet.set_demand("b.b", 240.0)
    where = admin.where(300)
    assert where["a"] == home != where["b"]
    assert not [
        it
        for it in admin.cluster.simulation.events
        if "a.a has host devices" in it.text and "CPU demand" not in it.text
    ]


@slow
def test_a_drain_restarts_only_on_request_and_only_if_there_is_a_device(admin: Admin) -> None:
    admin.hosts(1, 1, 0)
    admin("launch mini a --device a100")
    admin("launch mini b --device a100")
    was = admin.where(10)
    admin.fill(was["a"])
    assert "--restart-vms" in admin(f"host drain {was['a']} --no-wait")
    assert admin.where(120)["big"] != was["a"]
    assert "--restart-vms" in admin(f"host drain {was['a']}", fails=True)
    assert "no other host can start it" in admin(f"host drain {was['a']} --restart-vms", fails=True)
    assert "vm.shutdown" not in admin.events("a")
    admin("stop b")
    assert "is empty" in admin(f"host drain {was['a']} --restart-vms")
    assert admin.where()["a"] == was["b"]


@slow
@pytest.mark.parametrize("restart", ["", "--restart"])
@pytest.mark.parametrize("spare", [0, 1])
def test_a_host_shutdown_stops_the_guest_cleanly_and_it_returns(
    admin: Admin, spare: int, restart: str
) -> None:
    admin.hosts(1, spare, 0)
    admin("host drain h2")
    admin(f"launch mini a --device a100 {restart}")
    admin("host undrain h2")
    admin.where(10)
    assert [outcome.ok for outcome in Client().call(requests.Evacuate())] == [True]
    assert "vm.shutdown" in admin.events("a")
    admin.cluster.crash_host("h1")
    assert admin.where(120) == ({"a": "h2"} if spare else {})
    admin.cluster.repair_host("h1")
    assert admin.where(300) == {"a": "h2" if spare else "h1"}


@slow
def test_a_job_runs_again_after_a_host_shutdown(admin: Admin) -> None:
    admin.hosts(1, 0, 0, strategy="queue")
    admin.submit("a", 1)
    assert admin.where(20) == {"a": "h1"}
    assert "luc job cancel a" in admin("host drain h1 --restart-vms", fails=True)
    assert admin.where(30) == {"a": "h1"}
    admin("host undrain h1")
    Client().call(requests.Evacuate())
    admin.cluster.crash_host("h1")
    admin.where(60)
    admin.cluster.repair_host("h1")
    assert admin.where(200) == {"a": "h1"}


@pytest.mark.sample(1)
@pytest.mark.parametrize("policy", POLICIES)
def test_jobs_take_turns_on_a_device(admin: Admin, policy: str) -> None:
    admin.hosts(0, 1, strategy="queue", policy=policy)
    admin.submit("a", 1)
    assert admin.where(15) == {"a": "h2"}
    admin.submit("b", 1, "[job]\npriority = 5")
    assert admin.where(20) == {"a": "h2"}
    assert "waits for 1 a100 device" in admin("job ls")
    assert "vm.pause" not in admin.events("a")
    admin("job cancel --yes a")
    assert admin.where(15) == {"b": "h2"}


@slow
def test_small_jobs_do_not_starve_a_large_one(admin: Admin) -> None:
    admin.hosts(2, 0, strategy="queue")
    for name, count in (("a", 1), ("large", 2), ("b", 1), ("c", 1), ("plain", 0)):
        admin.submit(name, count)
    assert admin.where(20).keys() == {"a", "b", "plain"}
    admin("job cancel --yes a")
    assert admin.where(20).keys() == {"b", "plain"}
    admin("job cancel --yes b")
    assert admin.where(20).keys() == {"large", "plain"}


@slow
@pytest.mark.parametrize("policy", POLICIES)
def test_an_ordinary_vm_makes_space_for_a_job(admin: Admin, policy: str) -> None:
    admin.hosts(1, 0, strategy="queue", policy=policy)
    admin.fill("h1")
    admin.submit("a", 1, "memory_mib = 2048")
    assert admin.where(90) == {"a": "h1", "big": "h2"}


@slow
@pytest.mark.parametrize("policy", POLICIES)
def test_an_ordinary_job_leaves_space_for_a_job_with_devices(admin: Admin, policy: str) -> None:
    admin.hosts(1, 0, strategy="queue", policy=policy)
    admin.submit("big", 0, "memory_mib = 3072")
    admin.where(20)
    admin.submit("a", 1, "memory_mib = 2048")
    assert admin.where(90) == {"a": "h1", "big": "h2"}


def test_options_for_cores_huge_pages_and_numa_nodes(admin: Admin) -> None:
    def hardware() -> Hardware:
        spec = Client().call(requests.Info("a.a")).spec
        assert spec
        return spec.hardware

    admin.hosts(0)
    admin.cluster.fleet.host("h1").counted = {"cores": 3, "threads": 3, "huge-pages:2M": 512}
    admin.where(10)
    assert "write 2M, 1G or off" in admin("launch mini a --huge-pages 4k", fails=True)
    assert "multiple of 2 as cpu" in admin("launch mini a --numa-nodes 2", fails=True)
    admin("launch mini a --cpus 2 --memory 512m --dedicated-cores --huge-pages 2m --numa-nodes 2")
    assert "cores dedicated huge pages 2M numa nodes 2" in admin("set a")
    assert "multiple of 1024 as memory_mib" in admin("set a --huge-pages 1G", fails=True)
    assert "luc reboot" in admin("set a --no-dedicated-cores --huge-pages off --numa-nodes 0")
    assert (hardware().tuning, hardware().sockets) == (TUNING, 2)
    admin("reboot a")
    assert (hardware().tuning, hardware().sockets or 1) == ((), 1)
    admin("set a --huge-pages 2M --reboot")
    assert hardware().tuning == ("huge_pages",)


def test_a_new_setting_waits_for_the_upgrade_of_all_hosts(
    admin: Admin, monkeypatch: pytest.MonkeyPatch
) -> None:
    row = WITH_OPTION["numa_nodes"]._replace(since=lucos.__version__)
    monkeypatch.setattr("lucos.control.outdated_hosts.SETTINGS", [row])
    admin.hosts(0, strategy="queue")
    roster, in_loop = admin.agent.roster, admin.agent._in_loop
    in_loop(roster.hold("h9", Named("h9", "h9", witness=False, release=PREVIOUS_RELEASE)))
    admin("launch mini a")
    job = admin.file("night", "numa_nodes = 1")
    for line in ("launch mini b --numa-nodes 1", "set a --numa-nodes 1", f"job submit {job}"):
        assert "older on h9" in admin(line, fails=True)
    in_loop(roster.report("h9", Named("h9", "h9", witness=False, release=lucos.__version__)))
    admin("set a --numa-nodes 1")

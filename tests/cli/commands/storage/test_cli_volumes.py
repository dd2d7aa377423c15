"""What people type when a host is lost or a command was a mistake, against simulated hosts."""

from __future__ import annotations

import asyncio
import json
import re
from collections.abc import Iterator

import pytest
from msgspec.structs import replace

from lucos.actors import address
from lucos.agent.operations.pools import _with_details
from lucos.api.answers import Info
from lucos.cli.commands.vms.status import _info_lines
from lucos.control.queries.trackers import lineages_of
from lucos.environments.messages import ENVIRONMENTS, RunVe
from lucos.environments.vefile.reader import parse_ve
from lucos.hypervisors.simulated.disks import HostDisk
from lucos.hypervisors.simulated.host import Disk
from lucos.model.vm.pools import PoolDisk, PoolRow
from lucos.model.vm.volume import NAMELESS
from lucos.monitoring.doctor.checks.volumes import examine_volumes
from lucos.resources.messages import HOST, PoolsMeasured
from lucos.resources.schedulers.strategies import SchedulerSettings
from support.simulated_agent import SimulatedAgent

DB = "shop.db"
SHOP = """
[ve]
name = "shop"
image = "mini"
{ve}
[[vm]]
name = "db"
[[vm]]
name = "web"
[[disk]]
name = "orders"
vm = "db"
size_gib = 10
[reliability]
{reliability}
[constraints]
plasma = "ban({{db}}, {{@h1}});"
"""
RESTART = 'restart = "on-failure"'


class Shop:
    """The commands go to h1, where the VM `db` never runs."""

    def __init__(self, luc, agent, file):
        self.luc, self.agent, self.file = luc, agent, file
        self.hosts, self.fleet = agent.luc, agent.luc.fleet

    def run(self, ve="", reliability=""):
        self.file.write_text(SHOP.format(ve=ve, reliability=reliability))
        return self.does("run", self.file)

    def does(self, *words):
        ran = self.luc(*words)
        assert ran.code == 0, ran
        return ran

    def fails(self, *words):
        ran = self.luc(*words)
        assert ran.code, ran
        return ran.out + ran.err

    def disks(self, vm=DB):
        (host,) = self.fleet.running()[vm]
        return {disk.volume: disk for disk in self.fleet.disks.of(self.fleet.host(host).domains[vm])}

    def write(self, vm=DB):
        """Flush a write on each disk of the VM."""
        return {name: self.fleet.disks.write(disk) for name, disk in self.disks(vm).items()}

    def has(self, writes, vm=DB):
        found = {number in self.disks(vm)[name].data.writes for name, number in writes.items()}
        (answer,) = found
        return answer

    def home(self):
        return self.fleet.running()[DB][0]

    def trash(self):
        rows = json.loads(self.does("disk", "ls", "--set-aside", "-o", "json").out)
        return {row["name"]: row for row in rows}

    def events(self, kind):
        return [event.text for event in self.hosts.simulation.events if event.kind == kind]

    def doctor(self):
        return asyncio.run(examine_volumes(self.agent))


@pytest.fixture
def shop(request, tmp_path, monkeypatch, luc) -> Iterator[Shop]:
    monkeypatch.setenv("LUC_SOCKET", str(tmp_path / "agent.sock"))
    agent = SimulatedAgent(tmp_path / "agent.sock", SchedulerSettings(), getattr(request, "param", 3))
    yield Shop(luc, agent, tmp_path / "shop.luc")
    agent.close()
    assert not agent.luc.fleet.broken
    assert not agent.luc.simulation.failures


def test_a_vm_that_restarts_has_all_that_it_flushed(shop):
    assert "not replicated" not in shop.run(reliability=RESTART).err
    writes, home = shop.write(), shop.home()
    assert "replicated to" in shop.does("disk", "ls").out
    shop.hosts.cut([home])
    shop.agent.pass_time(25.0)
    shop.hosts.heal()
    shop.agent.pass_time(30.0)
    assert shop.home() != home
    assert shop.has(writes)
    assert not shop.events("volume.behind")


@pytest.mark.parametrize("shop", [2], indirect=True)
def test_without_hosts_for_a_replica_a_vm_waits_for_its_own(shop, monkeypatch):
    monkeypatch.setattr("lucos.environments.durability.REPLICATING_HOSTS", 3)
    assert (
        "shop.db, shop.web: not replicated, as the cluster has too few" in shop.run(reliability=RESTART).err
    )
    writes = shop.write()
    shop.hosts.cut(["h2"])
    shop.agent.pass_time(120.0)
    assert DB not in shop.fleet.running()
    assert "is on h2, which does not answer" in shop.events("ve.waits")[-1]
    assert "--from-store" in shop.fails("start", DB)
    shop.hosts.heal()
    shop.agent.pass_time(30.0)
    assert shop.has(writes)
    assert not shop.trash()


def test_a_disk_that_lost_is_trashed_and_comes_back(shop):
    shop.run('durability = "host"', RESTART)
    writes, home = shop.write(), shop.home()
    shop.agent.pass_time(70.0)
    shop.hosts.cut([home])
    shop.agent.pass_time(40.0)
    assert not shop.has(writes)
    assert "lacks all that was written since its creation, about 1.0 MiB" in shop.events("volume.behind")[0]
    assert "until its host is back" in shop.does("disk", "ls", "--set-aside").out
    shop.hosts.heal()
    shop.agent.pass_time(30.0)
    aside, later = shop.trash(), shop.write()
    assert aside[DB]["expires_s"] == 14 * 86_400
    assert any("with data that no VM has" in finding.text for finding in shop.doctor())

    assert f"shut {DB} down" in shop.fails("disk", "recover", aside[DB]["id"])
    shop.does("disk", "recover", aside["orders"]["id"], "--as", "old")
    shop.does("disk", "attach", "old", DB)
    assert shop.has({"old+disk": writes["orders+disk"]})
    assert f"{DB} runs with it" in shop.does("disk", "recover", aside[DB]["id"], "--yes").out
    assert shop.has({DB: writes[DB]})
    assert shop.has({"orders+disk": later["orders+disk"]})
    assert shop.trash()[DB]["why"] == "replaced by other data"
    shop.does("stop", DB)
    shop.does("disk", "recover", shop.trash()[DB]["id"])
    shop.does("start", DB)
    assert shop.has(later)


def test_replicas_without_a_record_wait_until_somebody_recovers_or_deletes_them(shop):
    shop.run()
    host = shop.fleet.host(shop.home())
    here = shop.fleet.disks.on[host]
    for name in ("replica-a", "replica-b"):
        data = Disk("mini", 1, frozenset({1000}))
        here[name] = HostDisk(host, name, NAMELESS, data, Disk("mini"), ended=True, served=False)
    shop.agent.pass_time(70.0)
    one, other = json.loads(shop.does("disk", "ls", "--set-aside", "-o", "json").out)
    assert (one["name"], one["expires_s"]) == (NAMELESS, None)
    assert "--as NAME" in shop.fails("disk", "recover", one["id"], "--yes")
    shop.does("disk", "recover", one["id"], "--as", "old")
    shop.does("disk", "attach", "old", DB)
    assert shop.has({"old+disk": 1000})
    shop.does("disk", "rm", other["id"], "--yes")
    assert not shop.trash()
    assert not [disk for disk in here.values() if disk.volume == NAMELESS]


def test_a_data_disk_comes_back_while_its_vm_has_it(shop):
    shop.run('durability = "host"', RESTART)
    writes = shop.write()
    shop.hosts.cut([shop.home()])
    shop.agent.pass_time(40.0)
    shop.hosts.heal()
    shop.agent.pass_time(30.0)
    later = shop.write()
    shop.does("disk", "recover", shop.trash()["orders"]["id"], "--yes")
    assert shop.has({DB: later[DB], "orders+disk": writes["orders+disk"]})


def test_a_vm_that_crashed_starts_where_its_disk_lies(shop, monkeypatch):
    shop.run('durability = "host"', RESTART)
    shop.does("migrate", "shop.web", shop.home())  # other hosts are emptier now
    shop.agent.pass_time(30.0)
    writes, home = shop.write(), shop.home()
    monkeypatch.setattr(shop.fleet.disks, "_settings", replace(shop.fleet.settings, upload_mibps=1e-3))
    shop.fleet.crash_vm(DB)
    shop.agent.pass_time(15.0)
    assert shop.home() == home
    assert shop.has(writes)


def test_a_vm_on_a_silent_host_is_neither_stopped_nor_deleted(shop):
    shop.run()
    writes, home = shop.write(), shop.home()
    shop.hosts.cut([home])
    shop.agent.pass_time(30.0)
    assert f"it may run on {home}" in shop.fails("stop", "shop")
    assert "stopping" in shop.does("ve", "ls").out
    assert f"it may run on {home}" in shop.fails("rm", "shop", "--yes")
    assert "is being deleted" in shop.fails("run", shop.file)
    assert "shop.db has the disk orders" in shop.fails("disk", "rm", "orders", "--yes")
    shop.hosts.heal()
    shop.agent.pass_time(60.0)
    assert not shop.fleet.running()
    shop.does("undo", "shop", "--yes")
    shop.does("start", "shop")
    assert shop.has(writes)


def test_rm_is_taken_back_with_the_checkpoints(shop):
    shop.run()
    before = shop.write()
    shop.does("checkpoint", "shop")
    after = shop.write()
    shop.does("rm", "shop", "--yes")
    assert shop.trash()[DB]["expires_s"] == 86_400
    shop.does("undo", "shop", "--yes")
    assert shop.has(after)
    assert not shop.trash()
    shop.does("restore", "shop", "--yes")
    assert shop.has(before)
    assert not shop.has(after)
    shop.does("undo", "shop", "--yes")
    assert shop.has(after)
    assert "no luc rm or luc checkpoint restore to take back" in shop.fails("undo", "shop", "--yes")


def test_a_restore_keeps_a_vm_that_was_stopped_at_the_checkpoint(shop):
    shop.run()
    before = shop.write()
    shop.does("stop", DB)
    shop.does("checkpoint", "shop")
    shop.does("start", DB)
    after = shop.write()
    shop.does("restore", "shop", "--yes")
    assert [*shop.fleet.running()] == ["shop.web"]
    shop.does("start", DB)
    assert shop.has(before)
    assert not shop.has(after)


def test_checkpoints_of_two_vms_of_one_name_do_not_share_a_version(shop):
    shop.run()
    first = shop.write("shop.web")
    shop.does("checkpoint", "shop")
    shop.does("rm", "shop.web", "--yes")
    assert shop.trash()["shop.web"]["kept_for"] == "checkpoint 1 of shop"
    shop.does("apply", shop.file, "--yes")
    shop.does("checkpoint", "shop")
    shop.does("checkpoints", "shop", "--rm", "2", "--yes")
    shop.does("restore", "shop", "--checkpoint", "1", "--yes")
    assert shop.has(first, "shop.web")


def test_purge_leaves_nothing_of_a_deleted_ve(shop):
    shop.run()
    shop.write()
    shop.does("rm", "shop", "--yes")
    shop.does("disk", "purge", "--yes")
    assert not shop.trash()
    assert not [key for key in shop.hosts.registry.records if key.startswith(("volume/shop", "undo"))]
    assert {*shop.fleet.store.images} <= {"orders+disk"}


def test_the_doctor_names_a_ve_of_an_earlier_release_that_would_lose_data(shop):
    shop.file.write_text(SHOP.format(ve="", reliability=RESTART))
    ve = parse_ve(shop.file.read_text())
    earlier = replace(ve, vms=tuple(replace(vm, waits_for_host=False) for vm in ve.vms))
    assert not shop.agent._client.ask("h1", ENVIRONMENTS, lambda c: RunVe(c, earlier)).error
    (finding,) = shop.doctor()
    assert finding.text.startswith("shop.db, shop.web: ")
    assert 'durability = "replicated"' in finding.fix
    shop.does("apply", shop.file, "--yes")
    assert not shop.doctor()


def test_disks_that_an_earlier_release_has_stopped_are_listed(shop):
    async def stored(images):
        return dict.fromkeys(images, 2**20)

    shop.run()
    shop.does("stop", "shop")
    records = shop.hosts.registry.records
    for key in [key for key in records if key.startswith("volume/")]:
        del records[key]
    shop.agent.image_sizes = shop.agent.image_usage = stored
    rows = json.loads(shop.does("disk", "ls", "-o", "json").out)
    assert [row["name"] for row in rows] == ["orders", DB, "shop.web"]
    assert all("an earlier release" in row["safety"] for row in rows)


def test_pools_are_shown_once_a_vm_uses_one(shop):
    fast = PoolsMeasured((PoolRow("fast", size_bytes=1 << 40, free_bytes=1 << 39),))
    for host in shop.hosts.names:
        shop.hosts.simulation.transmit(host, "test", address(host, HOST), fast)
    shop.run()
    assert "pool" not in (shop.does("disk", "ls").out + shop.does("info", DB).out).lower()
    assert "no VM changes its host" in shop.does("set", DB, "--pool", "orders=fast").out
    assert re.search(r"(?s)POOL.*orders[^\n]* fast .* default ", shop.does("disk", "ls").out)
    assert re.search(r"pool of orders:? +fast", shop.does("info", DB).out)
    warned = shop.luc("quota", "set", "anna", "--pool", "fsat=1", "--pool", "fast").err
    assert re.findall(r"the pool (\w+) is available on no host", warned) == ["fsat"]
    assert "luc pool ls" in shop.luc("storage").err


def test_a_pool_marks_stopped_and_trashed_disks(shop):
    shop.run()
    shop.write()
    disk = asyncio.run(lineages_of(shop.agent))[DB].current.disk
    rows = [PoolRow("default", shop.home(), disks=(PoolDisk(DB, disk=disk),))]
    for command, state in (("ps", "in use"), ("stop shop", "stopped"), ("rm shop --yes", "in the trash")):
        shop.does(*command.split())
        assert asyncio.run(_with_details(shop.agent, rows))[0].disks[0].state == state


@pytest.mark.parametrize("why", ["", "copying it to h2: 1 MiB left"])
def test_info_says_either_degraded_or_replicated(why: str) -> None:
    text = "\n".join(_info_lines(Info("disk", "data", facts={"degraded": why, "replicated to": "h2"})))
    assert ("degraded" in text, "replicated to" in text) == (bool(why), not why)

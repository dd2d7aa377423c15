"""`luc host reboot` in a simulated cluster. The installers are played, so no machine reboots."""

from __future__ import annotations

import dataclasses
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, nullcontext

import pytest
from msgspec.structs import replace

import lucos
from lucos.actors.ports import VmSample
from lucos.agent import api_server
from lucos.agent.catalog import TABLE
from lucos.api import Client, requests
from lucos.api.protocol import open_envelope
from lucos.api.releases import HostRelease
from lucos.cluster.upgrade import maintenance
from lucos.common.errors import LucError, Refused
from lucos.control.maintenance import LOCK, leading
from lucos.lab.processes import PATIENCE_S, wait_until
from lucos.model import Adopted, VmSpec, VmState
from lucos.resources.schedulers.strategies import SchedulerSettings
from support.machines.device_cluster import device_cluster
from support.simulated_agent import SimulatedAgent


class Cluster:
    def __init__(self, socket):
        self.socket, self.rebooted = socket, []
        self.hosts = {it: HostRelease(it, version=lucos.__version__, installs=True) for it in ("h1", "h2")}

    def call(self, request):
        return Client(self.socket).call(request, answer_timeout_s=PATIENCE_S)

    def set(self, node, **changes):
        self.hosts[node] = replace(self.hosts[node], **changes)

    def drained(self):
        return [row.name for row in self.call(requests.Nodes()) if row.draining]

    async def releases(self, _context, request):
        return [host for host in self.hosts.values() if request.node in ("", host.node)]

    async def reboot(self, _context, request):
        self.rebooted += [request.node] * request.now


@pytest.fixture
def cluster(tmp_path, monkeypatch):
    made = Cluster(tmp_path / "agent.sock")
    monkeypatch.setattr(maintenance, "POLL_S", 0.01)
    for kind, handler in ((requests.Releases, made.releases), (requests.RebootHost, made.reboot)):
        monkeypatch.setitem(TABLE, kind, dataclasses.replace(TABLE[kind], handler=handler))
    with closing(SimulatedAgent(made.socket, SchedulerSettings(), luc=device_cluster(1, 1))) as made.agent:
        yield made


@pytest.mark.parametrize(("node", "fault"), [("h1", {"needed": "the only voter"}), ("h2", {"version": ""})])
def test_downtime_must_be_accepted(cluster, node, fault):
    cluster.set(node, **fault)
    with pytest.raises(Refused, match="without downtime"):
        cluster.call(requests.RestartHost("h1"))
    cluster.call(requests.RestartHost("h1", downtime=True, dry_run=True))
    assert cluster.rebooted == cluster.drained() == []
    assert "h1 reboots now" in cluster.call(requests.RestartHost("h1", downtime=True))
    assert cluster.rebooted == ["h1"]


@pytest.mark.slow
def test_a_waiting_reboot_excludes_others_and_can_be_cancelled(cluster):
    cluster.set("h2", backup_jobs=1)
    client = Client(cluster.socket)
    with ThreadPoolExecutor() as pool:
        waiting = pool.submit(client.call, requests.RestartHost("h2"), answer_timeout_s=PATIENCE_S)
        wait_until(lambda: cluster.drained() == ["h2"], PATIENCE_S, "the drain")
        for other in (requests.RestartHost("h1"), requests.LeadUpgrade(60)):
            with pytest.raises(Refused, match="reboot"):
                cluster.call(other)
        cluster.call(requests.CancelOperation(client.operation_id))
        with pytest.raises(LucError, match="h2 does not reboot"):
            waiting.result()
    assert cluster.rebooted == cluster.drained() == []
    assert "h2 has rebooted" in cluster.call(requests.RestartHost("h2", ("backups",)))
    assert cluster.rebooted == ["h2"]


@pytest.mark.slow
def test_a_vm_with_devices_restarts_elsewhere_only_on_request(cluster):
    cluster.call(requests.Launch("mini", "a", devices={"a100": 1}))
    (before,) = cluster.call(requests.Ps())
    with pytest.raises(Refused, match="has host devices"):
        cluster.call(requests.RestartHost(before.node))
    assert cluster.rebooted == cluster.drained() == []
    cluster.call(requests.RestartHost(before.node, restart_vms=True))
    (after,) = cluster.call(requests.Ps())
    assert after.state == "running"
    assert cluster.rebooted == [before.node] != [after.node]


def test_a_cancelled_reboot_aborts_its_migration(cluster):
    cluster.call(requests.Launch("mini", "a", memory_mib=1024))
    (before,), client = cluster.call(requests.Ps()), Client(cluster.socket)

    async def pass_time(seconds):
        cluster.agent.pass_time(seconds)

    def migrates():
        cluster.agent._in_loop(pass_time(0.2))
        return cluster.call(requests.Ps())[0].migrating_to

    with ThreadPoolExecutor() as pool:
        waiting = pool.submit(client.call, requests.RestartHost(before.node))
        wait_until(migrates, PATIENCE_S, "the migration")
        cluster.call(requests.CancelOperation(client.operation_id))
        with pytest.raises(LucError, match="does not reboot"):
            waiting.result()
    cluster.agent._in_loop(pass_time(120.0))
    assert cluster.call(requests.Ps())[0].node == before.node


async def expire_lock(agent, *, taken):
    """As after an outage. If the lock was `taken`, an upgrade has started and ended meanwhile."""
    await LOCK.lease((await LOCK.record(agent)).holder, 0.0).release(agent)
    if taken:
        await LOCK.lease("h2", 60.0).acquire(agent)
        await LOCK.lease("h2", 60.0).release(agent)


@pytest.mark.parametrize("taken", [False, True])
def test_a_lease_that_expires_in_the_drain_stops_a_reboot_only_if_it_was_taken(cluster, monkeypatch, taken):
    entry = TABLE[requests.Drain]

    async def drain(context, request):
        await expire_lock(context.agent, taken=taken)
        return await entry.handler(context, request)

    monkeypatch.setitem(TABLE, requests.Drain, dataclasses.replace(entry, handler=drain))
    with pytest.raises(LucError, match="before h2 reboots: the maintenance lock") if taken else nullcontext():
        cluster.call(requests.RestartHost("h2"))
    assert cluster.rebooted == ([] if taken else ["h2"])


def test_an_upgrade_keeps_reboots_out_while_its_own_agent_is_upgraded(cluster, monkeypatch):
    monkeypatch.setattr(api_server, "open_envelope", open_as_released)
    with leading(cluster.socket) as renew_lock:
        with pytest.raises(Refused, match="upgrade runs on h1"):
            cluster.call(requests.RestartHost("h2"))
        monkeypatch.setattr(api_server, "open_envelope", open_envelope)
        for _ in range(3):
            cluster.agent._in_loop(expire_lock(cluster.agent, taken=False))
            renew_lock()
        cluster.agent._in_loop(expire_lock(cluster.agent, taken=True))
        with pytest.raises(Refused, match="has run meanwhile"):
            renew_lock()


def open_as_released(line):
    return open_envelope(line.replace(b'"epoch"', b'"unknown_to_0_4_0"'))


def test_an_adopted_vm_needs_downtime_before_anything_changes(cluster):
    spec = VmSpec("db", "", "", 1, 64, adopted=Adopted("db", "its disk is there"))
    cluster.agent.luc.fleet.occupy("h1", VmSample(spec, VmState.RUNNING))
    cluster.agent.pass_time(2.0)
    cluster.call(requests.Adopt("db"))
    for options in ({"dry_run": True}, {"restart_vms": True}, {}):
        with pytest.raises(Refused, match="was adopted") as refusal:
            cluster.call(requests.RestartHost("h1", **options))
        assert "--downtime" in refusal.value.hint
    assert cluster.rebooted == cluster.drained() == []
    cluster.call(requests.RestartHost("h2", dry_run=True))
    cluster.call(requests.RestartHost("h1", downtime=True))
    assert cluster.rebooted == ["h1"]


def test_a_dry_run_is_not_listed_as_a_reboot(cluster):
    cluster.call(requests.RestartHost("h1", dry_run=True))
    wait_until(lambda: cluster.call(requests.Operations()), PATIENCE_S, "the record")
    assert [row.subject for row in cluster.call(requests.Operations())] == ["h1 (dry run)"]

"""What the cluster does with a VM whose pool is unavailable, on simulated hosts."""

import pytest
from msgspec.structs import replace

from lucos.actors import address
from lucos.api import requests
from lucos.api.client import Client
from lucos.common.errors import LucError
from lucos.images.stores.base import StoreFull
from lucos.model.ve.edits import Edits
from lucos.model.vefile import VeFile
from lucos.model.vm.pools import NO_FAILOVER_SPACE, PoolRow
from lucos.resources.messages import HOST, PoolsMeasured
from lucos.resources.schedulers.strategies import SchedulerSettings
from support.simulated_agent import SimulatedAgent

FILE = '[ve]\nname = "shop"\nimage = "mini"\n[[vm]]\nname = "db"\npool = "fast"\n'


class Shop:
    def __init__(self, socket, patch):
        self.agent, self._client = SimulatedAgent(socket, SchedulerSettings(), nodes=3), Client(str(socket))
        self._problems, disks = {}, self.agent.luc.fleet.disks
        real = disks.report

        def report(host):
            unknown = {"unavailable": self._problems.get(host.name), "whole": False, "unsaved_bytes": 0}
            unknown |= {"seals": (), "replicated_seals": ()}
            return tuple(replace(it, **unknown) if unknown["unavailable"] else it for it in real(host))

        patch.setattr(disks, "report", report)
        for host in self.agent.luc.names:
            self.set_pool(host, "")

    def set_pool(self, host, problem, *, shared=False):
        self._problems[host] = problem and f"the pool fast {problem}"
        pool = PoolRow("fast", size_bytes=1 << 40, free_bytes=1 << 39, problem=problem, shared=shared)
        self.agent.luc.simulation.transmit(host, "test", address(host, HOST), PoolsMeasured((pool,)))
        self.agent.pass_time(30.0 if problem else 1.0)

    def call(self, request):
        return self._client.call(request, answer_timeout_s=None)

    def run(self, more=""):
        self.call(requests.Run(file=VeFile(FILE + more)))
        self.disk.written += 7
        self.agent.pass_time(65.0)
        return self.host, self.disk.written

    def start(self, **options):
        """Returns the error."""
        try:
            return "".join(outcome.error for outcome in self.call(requests.Start("shop.db", **options)))
        except LucError as error:
            return error.in_full

    @property
    def host(self):
        return self.call(requests.Ps())[0].node

    @property
    def disk(self):
        return self.agent.luc.fleet.host(self.host).domains["shop.db"].disk


@pytest.fixture
def shop(tmp_path_factory, monkeypatch):
    found = Shop(tmp_path_factory.mktemp("pools") / "s", monkeypatch)
    yield found
    found.agent.close()


def test_a_replicated_vm_restarts_from_its_replica(shop):
    host, written = shop.run('[reliability]\nrestart = "on-failure"')
    shop.set_pool(host, "has failed")
    assert shop.host not in ("", host)
    assert shop.disk.written == written


@pytest.mark.slow
def test_a_stopped_vm_starts_from_its_replica(shop):
    host, written = shop.run('durability = "replicated"')
    shop.call(requests.Kill("shop.db"))
    shop.set_pool(host, "has failed")
    assert not shop.start()
    assert shop.host != host
    assert shop.disk.written == written


def test_metrics_and_the_loss_analysis_know_an_unavailable_pool(shop):
    host, _ = shop.run()
    for each in shop.agent.luc.names:
        shop.set_pool(each, "has failed")
    assert 'luc_pool_available{pool="fast"} 0' in shop.call(requests.Metrics())
    banned = {rule.nodes[0] for rule in shop.call(requests.Exposure()).moving}
    assert banned == {*shop.agent.luc.names} - {host}


@pytest.mark.sample(1)
@pytest.mark.parametrize("returns", [True, False])
def test_a_vm_without_a_replica_waits_for_its_pool(shop, returns):
    host, written = shop.run()
    shop.set_pool(host, "is not mounted")
    assert shop.host == host
    shop.call(requests.Kill("shop.db"))
    assert "the pool fast is not mounted" in shop.start()
    if returns:
        shop.set_pool(host, "")
    assert not shop.start(from_store=not returns)
    assert (shop.disk.written == written) == returns
    assert len(shop.call(requests.Disks(set_aside=True))) == (not returns)


def test_a_checkpoint_is_restored_from_its_replica(shop, monkeypatch):
    disks = shop.agent.luc.fleet.disks
    monkeypatch.setattr(disks, "upload", lambda some, _, then: then(StoreFull("full") if some else None))
    host, written = shop.run('durability = "replicated"')
    shop.call(requests.Checkpoint("shop"))
    shop.disk.written += 1
    shop.set_pool(host, "has failed")
    with pytest.raises(LucError, match="the pool fast has failed"):
        shop.call(requests.Restore("shop"))
    shop.call(requests.Kill("shop.db"))
    shop.call(requests.Restore("shop"))
    assert shop.disk.written == written


@pytest.mark.slow
@pytest.mark.parametrize("pool_full", [True, False])
def test_only_its_own_drive_purges_a_disk_from_the_trash(shop, monkeypatch, pool_full):
    host, _ = shop.run()
    disks = shop.agent.luc.fleet.disks
    real = disks.report
    monkeypatch.setattr(
        disks, "report", lambda at: tuple(replace(it, pool_full=pool_full) for it in real(at))
    )
    if not pool_full:
        disks.full.add(host)
    shop.call(requests.Delete("shop"))
    shop.agent.pass_time(300.0)
    assert len(shop.call(requests.Disks(set_aside=True))) == (not pool_full)


@pytest.mark.slow
def test_a_vm_in_a_shared_pool_has_a_replica_by_default(shop):
    shop.run()
    for host in shop.agent.luc.names:
        shop.set_pool(host, "", shared=True)
    for pool, durability in (("default", "host"), ("fast", "replicated")):
        shop.call(requests.Edit("shop.db", Edits(pool=pool)))
        assert shop.call(requests.Info("shop.db")).spec.durability == durability


@pytest.mark.slow
def test_the_loss_analysis_knows_that_a_failover_lacks_space(shop, monkeypatch):
    disks, why = shop.agent.luc.fleet.disks, f"the pool fast {NO_FAILOVER_SPACE}"
    real = disks.report
    monkeypatch.setattr(disks, "report", lambda at: tuple(replace(it, at_risk=why) for it in real(at)))
    host, _ = shop.run('[reliability]\nrestart = "on-failure"')
    assert shop.call(requests.Exposure()).copies == {"shop.db": ((host,),)}


@pytest.mark.slow
def test_a_checkpoint_outlasts_the_pool_that_its_vm_has_left(shop):
    _, written = shop.run()
    shop.call(requests.Checkpoint("shop"))
    shop.call(requests.Edit("shop.db", Edits(pool="default")))
    for host in shop.agent.luc.names:
        shop.agent.luc.simulation.transmit(host, "test", address(host, HOST), PoolsMeasured(()))
    shop.agent.pass_time(1.0)
    shop.call(requests.Restore("shop"))
    assert (shop.disk.written, shop.call(requests.Info("shop.db")).spec.pools) == (written, ())

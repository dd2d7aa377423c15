"""VMs leave a full site and return, on whole simulated agents. The first site is their own."""

from __future__ import annotations

import asyncio

import pytest

from lucos.api import requests
from lucos.common.backoff import Backoff
from lucos.control.context import Context
from lucos.environments.messages import ENVIRONMENTS
from lucos.environments.sleepers import POWER_SAVER, ExpectSleepers, Sleepers
from lucos.hypervisors.simulated.host import FleetSettings
from lucos.model import Platform as HostPlatform
from lucos.model import Resources
from lucos.model.vefile import VeFile
from lucos.resources.host.settings import HostSettings
from lucos.simulator.cluster import SimulatedCluster
from lucos.simulator.federation import Federation
from lucos.simulator.platform import HostPlan, Platform, SitePlan
from lucos.sites.handover import overflow
from lucos.sites.handover.admission import own_snapshot
from lucos.sites.handover.automatic import PROBE, take_probe
from lucos.sites.handover.messages import CHECK
from lucos.sites.spans import coordinator

pytestmark = pytest.mark.slow

ROOM = Resources(800.0, 4096.0)
ALLOWED, RESTART = "overflow = true\n", '[reliability]\nrestart = "on-failure"\n'
TILL = "pos.till"


class Chain:
    """`hosts` counts the hosts of each site. Later sites are farther from the shop."""

    def __init__(self, hosts):
        self.hosts, self.warnings = hosts, []
        platform = Platform(
            tuple(SitePlan(site, autonomous=True) for site in hosts),
            tuple(HostPlan(f"{site}{n + 1}", site, ROOM) for site in hosts for n in range(hosts[site])),
            rtt_ms={("shop", site): 20.0 * n for n, site in enumerate(hosts) if n},
            registry="voters",
        )
        host = HostSettings(ROOM, notices=True, platform=HostPlatform(lans=("office",)))
        self.luc = SimulatedCluster(
            1, platform, overlay="oracle", host=host, fleet=FleetSettings(disks_stay=True)
        )
        self.federation = Federation(self.luc)

    def agent(self, site):
        return self.federation.agents[f"{site}1"]

    def call(self, request, site="shop"):
        return self.federation.run(
            self.agent(site).call(request, lambda event: self.warnings.append(event.text))
        )

    def file(self, till):
        sites = ["shop", *reversed([*self.hosts][1:])]
        return VeFile(
            f'[ve]\nname = "pos"\nimage = "mini"\nsites = {sites}\n[[vm]]\nname = "till"\ncpu = 4\n{till}'
        )

    def start(self, till, jobs=1):
        self.call(requests.Run(file=self.file(till)))
        text = f'[ve]\nname = "load"\nimage = "mini"\n[[vm]]\nname = "job"\ncpu = 8\ncount = {jobs}\n'
        self.call(requests.Run(file=VeFile(text)))

    def apply(self, till):
        proposal = self.call(requests.Plan(file=self.file(till)))
        self.call(requests.Apply(file=self.file(till), plan=proposal.plan))

    def after(self, duration_s, *, full):
        """The till's site after this time."""
        fleet, job_pct = self.luc.fleet, 700.0 if full else 5.0
        fleet.set_demands((vm, 200.0 if vm == TILL else job_pct) for vm in fleet.running())
        self.federation.run(asyncio.sleep(duration_s))
        assert not self.luc.simulation.failures
        return "".join(fleet.host(host).site for host in fleet.running()[TILL])


@pytest.fixture
def chain_of(monkeypatch, request):
    def build(**hosts):
        async def unsigned(context, site, asked, _silence_s):
            return await coordinator.ask(
                Context(chain.agent(site), context.caller, context.emit), site, asked
            )

        chain = Chain(hosts)
        request.addfinalizer(chain.federation.close)
        monkeypatch.setattr(coordinator, "call_site", unsigned)
        chain.federation.to(15.0)
        return chain

    monkeypatch.setattr(overflow, "CALM", Backoff(100.0, 4000.0))
    monkeypatch.setattr(overflow, "HOME_POLL_S", 10.0)
    return build


def test_a_vm_goes_to_the_nearest_site_and_returns_ever_later(chain_of):
    chain = chain_of(shop=1, near=1, far=1)
    chain.start(ALLOWED)
    assert chain.after(45, full=True) == chain.after(90, full=False) == "shop"
    assert chain.after(150, full=True) == "near"
    for _ in range(2):
        assert chain.after(70, full=False) == chain.after(40, full=True) == "near"
    chain.apply(ALLOWED + 'notes = "changed while away"')
    assert chain.after(160, full=False) == "shop"
    assert chain.after(150, full=True) == chain.after(160, full=False) == "near"
    assert chain.after(100, full=False) == "shop"


def test_only_its_file_lets_a_vm_go_and_a_users_migration_is_final(chain_of):
    chain = chain_of(shop=1, hq=1)
    chain.start("")
    assert chain.after(150, full=True) == "shop"
    chain.apply(ALLOWED)
    assert chain.after(200, full=True) == chain.after(30, full=False) == "hq"
    assert chain.call(requests.Migrate(TILL, "shop"), "hq").ok
    assert chain.call(requests.Migrate(TILL, "hq")).ok
    assert chain.after(200, full=False) == "hq"


@pytest.mark.parametrize("key", [ALLOWED, 'near = "site:hq"\n'])
def test_a_vm_stays_on_its_lan(chain_of, key):
    chain = chain_of(shop=1, hq=1)
    chain.start(key + 'lan = "office"')
    assert ("has no effect: its LAN" in "".join(chain.warnings)) == (key == ALLOWED)
    assert chain.after(150, full=True) == "shop"


def test_a_vm_passes_over_the_sites_that_would_not_protect_it(chain_of):
    chain = chain_of(shop=3, single=1, pair=2, hq=3)
    chain.start(ALLOWED + RESTART, jobs=3)
    assert chain.after(200, full=True) == "hq"


def test_a_rule_near_takes_no_replica_away(chain_of):
    chain = chain_of(shop=2, single=1)
    chain.start('near = "site:single"\ndurability = "replicated"')
    assert chain.after(90, full=False) == "shop"
    assert "lacks a second host" in str(chain.call(requests.Near("pos")))


def test_a_vm_returns_to_one_host_from_a_safer_site(chain_of):
    chain = chain_of(shop=1, hq=3)
    chain.start(ALLOWED + RESTART)
    assert chain.after(150, full=True) == "hq"
    assert chain.after(160, full=False) == "shop"


def test_a_site_of_an_earlier_release_gets_no_vm_because_it_would_keep_it(chain_of):
    chain = chain_of(shop=1, old=1, hq=1)
    del chain.agent("old").sites._handlers[CHECK]
    chain.start(ALLOWED)
    assert chain.after(150, full=True) == "hq"


class SlowStream:
    def __init__(self, stream):
        self._stream, self.write = stream, stream.write

    async def read(self):
        data = await self._stream.read()
        await asyncio.sleep(8 * len(data) / 10e6)
        return data


def test_a_slow_line_takes_a_vm_only_for_a_long_overload(chain_of):
    chain = chain_of(shop=1, hq=1)
    chain.agent("hq").sites.serve(PROBE, lambda peer, stream: take_probe(peer, SlowStream(stream)))
    chain.start(ALLOWED + "memory_mib = 2048")  # 14 minutes, compressed to half
    assert chain.after(400, full=True) == "shop"
    assert chain.after(300, full=True) == "hq"


def put_to_sleep(chain, host):
    """A drain stands for the sleep. Returns the list of wake orders."""
    agents, orders = chain.federation.agents, []
    node, runtime = chain.federation.run(own_snapshot(agents[host])).node, agents["shop1"].runtime

    def answer(request, sender):
        orders.extend(request.wake)
        asleep = {host: node} if chain.luc.host(host)._inventory.node.draining else {}
        runtime.deliver(sender, Sleepers(request.call_id, asleep, (), {}), POWER_SAVER)

    chain.call(requests.Drain(host))
    runtime.register_port(POWER_SAVER, answer)
    runtime.deliver(ENVIRONMENTS, ExpectSleepers(True), POWER_SAVER)
    return orders


def test_a_sleeping_host_goes_first_however_long_it_boots(chain_of):
    chain = chain_of(shop=2, hq=1)
    orders = put_to_sleep(chain, "shop2")
    chain.start(ALLOWED)
    assert chain.after(300, full=True) == "shop"
    assert "shop2" in orders
    chain.call(requests.Undrain("shop2"))
    assert chain.after(200, full=True) == "shop"

"""One receiver at the head office of a simulated chain, whose shops are behind NAT."""

import asyncio
import os
from contextlib import closing
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from lucos.actors import Actor, address
from lucos.api import requests
from lucos.api.backups import TargetAccess
from lucos.common.clock import unix_s
from lucos.common.errors import Forbidden, UnknownObject, Unreachable
from lucos.control.federation.summary import last_known
from lucos.environments.backups.records import STATES, TARGETS, State, TargetRecord
from lucos.model import Resources
from lucos.model.vefile import VeFile
from lucos.model.vm.pools import PoolRow
from lucos.monitoring.alerts.deputies import FETCH, Held
from lucos.monitoring.alerts.messages import COURIER, AlertsSent
from lucos.monitoring.alerts.receivers import RECEIVERS, Receivers
from lucos.monitoring.alerts.status import examine_alerts
from lucos.monitoring.metrics import Series
from lucos.resources.host.symptoms import PROBE_S, Probed, Space
from lucos.resources.messages import HOST, PoolsMeasured
from lucos.simulator.cluster import SimulatedCluster
from lucos.simulator.federation import Federation
from lucos.simulator.platform import HostPlan, Platform, SitePlan
from lucos.sites import admission, exchange
from lucos.sites.shared.sections import read_entries
from support.command_lines import accepted

pytestmark = pytest.mark.slow
SHOPS = int(os.environ.get("SHOPS", "4"))
URL = "http://127.0.0.1/T0KEN"
TILL = VeFile('[ve]\nname = "till"\nimage = "mini"\n[[vm]]\nname = "pos"\n')


class Courier(Actor):
    def __init__(self, world, chain):
        super().__init__(world)
        self._chain = chain

    def receive(self, message, sender):
        if not (fails := self.world.node in self._chain.offline):
            self._chain.got += [(self.world.node, row) for row in message.rows]
        self.world.send(sender, AlertsSent(message.call_id, "no route" * fails))


class Chain(Federation):
    """Each site has a host of its own name. shop4 also has the host `second`."""

    def __init__(self):
        shops = [f"shop{number}" for number in range(1, SHOPS + 1)]
        sites = ["hq", "lyon", *shops]
        hosts = {**{site: site for site in sites}, "second": "shop4"}
        platform = Platform(
            tuple(SitePlan(site, autonomous=True) for site in sites),
            tuple(HostPlan(host, site, Resources(800.0, 4096.0)) for host, site in hosts.items()),
            between_rtt_ms=40.0,
            registry="voters",
        )
        self.cluster = SimulatedCluster(1, platform, overlay="oracle")
        self.got, self.offline = [], set()
        for node in self.cluster.simulation.nodes.values():
            node.spawn(COURIER, lambda world: Courier(world, self))
        super().__init__(self.cluster, hidden=shops)

    def do(self, request, at="hq"):
        return self.run(self.agents[at].call(request, print))

    def news(self, seconds, **free_gib):
        self.got.clear()
        for _ in range(round(seconds / PROBE_S)):
            for host, free in free_gib.items():
                probed = Probed((Space("/guests", free << 30, 1000 << 30, guests=True),))
                self.cluster.simulation.transmit(host, "test", address(host, HOST), probed)
            self.run(asyncio.sleep(PROBE_S))
        assert not self.cluster.simulation.failures
        return sorted(f"{host}: {row.state} {row.kind} {row.subject}" for host, row in self.got)

    def cut(self, *sites):
        """These sites lose their uplinks, and all others have theirs."""
        self.offline = set(sites)
        pairs = {(site, other) for site in sites for other in self.agents}
        self.wan.one_way = pairs | {pair[::-1] for pair in pairs}

    def holders(self):
        return {
            at for at, agent in self.agents.items() if (self.run(RECEIVERS.get(agent)) or Receivers()).all
        }


@pytest.fixture
def chain(monkeypatch):
    printed, join = [], admission.join

    async def joining(*args, **options):
        printed.extend(await join(*args, **options))

    monkeypatch.setattr(admission, "join", joining)
    monkeypatch.setattr("lucos.access.site_login.time", SimpleNamespace(time=unix_s))
    with closing(Chain()) as made:
        made.token = next(word for line in printed for word in line.split() if word.startswith("luc_"))
        made.news(60)
        made.do(requests.SiteLogin(made.token))
        assert made.do(requests.AddReceiver("ops", URL)).deputies == "lyon,shop1"
        assert not made.news(60)
        yield made


@pytest.fixture
def no_turns(chain, monkeypatch):
    """Among 200 sites, a site's turn does not come for 11 minutes."""
    if SHOPS < 100:
        monkeypatch.setattr(exchange, "CELLS_PER_PERIOD", 0)


def test_a_full_drive_is_reported_within_a_minute_and_ends(chain, no_turns):
    assert chain.news(60, shop3=40) == ["hq: firing disk shop3/shop3"]
    assert chain.news(150, shop3=900) == ["hq: over disk shop3/shop3"]


def test_the_commands_for_a_failed_drive_name_its_site(chain, no_turns):
    failed = PoolsMeasured((PoolRow("fast", "shop3", "/srv/fast", problem="takes no writes"),))
    chain.cluster.simulation.transmit("shop3", "test", address("shop3", HOST), failed)
    assert chain.news(60, shop3=900) == ["hq: firing condition shop3/shop3 pool"]
    assert "luc --site shop3 pool rm fast" in chain.got[0][1].fix


def test_the_alerts_of_a_cut_shop_are_neither_shown_nor_ended_nor_repeated(chain, no_turns):
    assert chain.news(60, shop1=40) == ["hq: firing disk shop1/shop1"]
    chain.cut("shop1", "shop2")
    assert not chain.news(60, shop1=40)
    chain.cut("shop1")
    assert chain.news(400, shop1=40) == ["hq: firing site-lost shop1"]
    assert [row.kind for row in chain.do(requests.Alerts())] == ["site-lost"]
    chain.cut()
    assert chain.news(400, shop1=40) == ["hq: over site-lost shop1"]
    assert [row.kind for row in chain.do(requests.Alerts())] == ["disk"]


def test_a_crashed_vm_and_a_failed_backup_arrive_after_their_hold_times(chain, no_turns, monkeypatch):
    monkeypatch.setattr("lucos.monitoring.alerts.rules.BACKUP_S", 300.0)
    shop = chain.agents["shop3"]
    chain.do(requests.Run(file=TILL), "shop3")

    async def fail_backup():
        state = State("nas", "till", unix_s() - 3600, unix_s(), 5, "no space")
        await TARGETS.put(shop, "nas", TargetRecord("nas", TargetAccess("/mnt/nas", "key")))
        await STATES.put(shop, STATES.name(state.key), state)
        return state.done_s

    done_s = chain.run(fail_backup())
    chain.cluster.fleet.crash_vm("till.pos")
    assert not chain.news(280)
    assert {"hq: firing backup shop3/till to nas", "hq: firing vm-down shop3/till.pos"} <= {*chain.news(110)}
    for _, row in chain.got:
        assert row.text.startswith("shop3: ")
        assert row.fix.startswith("luc --site shop3 ")
        accepted(row.fix)
    summary = chain.run(last_known(chain.agents["hq"]))["shop3"].summary
    assert (summary.ves[0].backup_s, "no space" in summary.vms[0].backup) == (done_s, True)
    assert [(row.name, row.backup_s) for row in chain.do(requests.SiteVes())] == [("shop3/till", done_s)]


def test_the_head_offices_uplink_is_not_an_alert_for_each_shop(chain):
    chain.cut("hq")
    assert chain.news(450) == ["lyon: firing site-lost hq", "shop1: firing site-lost hq"]
    chain.cut()
    news = [line for line in chain.news(450) if line != "hq: firing site-lost all sites"]
    assert news == ["hq: over site-lost all sites", "lyon: over site-lost hq", "shop1: over site-lost hq"]


def test_receivers_follow_a_promotion_and_reach_no_other_site(chain):
    assert chain.holders() == {"hq", "lyon", "shop1"}
    shop = chain.agents["shop2"]
    assert chain.run(shop.sites.call("hq", FETCH, "ops", Held)).receiver is None
    assert "T0KEN" not in str(chain.run(read_entries(shop)))
    with pytest.raises(UnknownObject, match="shop0"):
        chain.do(requests.SetDeputies("ops", "shop0"))
    chain.do(requests.SetDeputies("ops", "shop2"))
    chain.news(40)
    assert chain.holders() == {"hq", "shop2"}

    chain.cut("hq")
    chain.do(requests.SiteLogin(chain.token), "lyon")
    chain.do(requests.PromoteSite(force=True), "lyon")
    assert chain.news(120, shop3=40) == ["lyon: firing disk shop3/shop3"]
    chain.cut()
    assert not chain.news(120, shop3=40)
    assert chain.holders() == {"lyon", "shop2"}
    chain.do(requests.RemoveReceiver("ops"), "lyon")
    chain.news(40)
    assert not chain.holders()


def test_the_former_primary_replaces_a_promoted_deputy(chain):
    chain.do(requests.SetDeputies("ops", "lyon"))
    chain.do(requests.SiteLogin(chain.token), "lyon")
    chain.do(requests.PromoteSite(), "lyon")
    chain.news(60)
    assert chain.holders() == {"hq", "lyon"}


def test_a_receiver_needs_an_admins_signature_to_leave_its_site(chain):
    office = chain.agents["hq"]
    chain.do(requests.SiteLogout())
    assert not chain.do(requests.AddReceiver("chat", URL)).deputies
    assert [it.fix for it in chain.run(examine_alerts(office))] == ["luc alert deputies chat lyon,shop1"]
    chain.do(requests.SiteLogin(chain.token))
    chain.do(requests.SetDeputies("chat", "shop2"))
    chain.news(40)
    assert not chain.run(examine_alerts(office))

    async def altered(_peer, name):
        receiver = (await RECEIVERS.get(office)).by_name[name]
        return Held(receiver.digest, replace(receiver, secret=f"{URL}2"))

    office.sites.answer(FETCH, str, altered)
    chain.do(requests.AddReceiver("pager", URL, deputies="shop3"))
    chain.news(40)
    assert "shop3" not in chain.holders()


def test_the_primary_gets_the_metrics_of_each_host_under_its_sites_name(chain):
    targets = chain.do(requests.SiteScrapeTargets("hq:7443", "shop4"))
    assert sorted(it.labels["__param_host"] for it in targets) == ["second", "shop4"]
    for host in ("second", "shop4"):
        assert f'luc_host_info{{host="{host}"' in chain.do(requests.SiteMetrics("shop4", host))
    with pytest.raises(Forbidden):
        chain.do(requests.SiteMetrics("shop4"), "shop1")

    async def mislabelled(*_):
        labels = {"site": "lyon", "instance": "lyon", "__name__": "up", "a} 1\nup{b": ""}
        return [Series(name, labels, 1.0) for name in ("host_closed", "site_fault", "up")]

    chain.agents["shop1"].sites.answer("metrics", str, mislabelled)
    assert chain.do(requests.SiteMetrics("shop1")).splitlines()[2:] == ['luc_host_closed{site="shop1"} 1']
    chain.cut("shop1")
    with pytest.raises(Unreachable):
        chain.do(requests.SiteMetrics("shop1"))

"""VMs with the rule `near` on simulated hosts: h1 and h4 are of the site s1, h2 and h5 of s2, and so on."""

from __future__ import annotations

from typing import Any

import msgspec
import pytest
from ve_stories import Story

from lucos.api import requests
from lucos.common.errors import InputError, LucError
from lucos.environments.vefile.reader import parse_ve
from lucos.model import Resources, VirtualEnvironment
from lucos.model.events import EventKind
from lucos.model.rules.script import ClusterRules, RulesChange
from lucos.model.ve.nearness import Nearness
from lucos.networks.traffic import NEAR, REPORT_S, Flow, TrafficReport
from lucos.resources.host.settings import HostSettings
from lucos.resources.load.violations import MonitorSettings
from lucos.resources.schedulers.strategies import SchedulerSettings
from lucos.simulator import SimulatedCluster
from lucos.simulator.agent import SimulatedAgent
from support.asking import Client

OFFICE = "192.0.2.7"


def shop(near: str = "users", vm: str = "", rules: str = "", name: str = "shop") -> VirtualEnvironment:
    line = f'near = "{near}"' if near else ""
    return parse_ve(
        f'[ve]\nname = "{name}"\nimage = "mini"\n[[vm]]\nname = "web"\nmemory_mib = 256\n{line}\n{vm}\n'
        f'[[publish]]\nport = {8000 + len(name)}\nto = "web:7"\n[constraints]\nplasma = "{rules}"\n'
    )


class Sites(Story):
    """Three sites, 20 ms apart."""

    def __init__(
        self,
        scheduler: SchedulerSettings | None = None,
        monitor: MonitorSettings | None = None,
        rules: ClusterRules | None = None,
    ) -> None:
        room = Resources(200.0, 1024.0)
        host = HostSettings(room, notices=True, monitor=monitor or MonitorSettings())
        self.luc = SimulatedCluster.small(
            1,
            6,
            sites=3,
            capacity=room,
            overlay="oracle",
            disks_stay=True,
            host=host,
            scheduler=scheduler,
            rules=rules,
        )
        self.client = Client(self.luc)

    def start(self, ve: VirtualEnvironment, on: str = "") -> None:
        assert not (answer := self.run(ve)).error, answer.error
        for vm in ve.vms if on else ():
            assert self.move(vm.id, on).outcomes[0].ok
        self.pass_time(15.0)

    def use(self, seconds: float, **users: int) -> None:
        """So many users enter at each of these hosts, and send a packet a second."""
        for _ in range(round(seconds / REPORT_S)):
            for host, count in users.items():
                self.report(
                    host, Flow("shop", 8004, "198.51.100.0/24", 0.004, count, round(count * REPORT_S))
                )
            self.pass_time(REPORT_S)

    def report(self, host: str, *flows: Flow) -> None:
        self.luc.simulation.transmit(host, "test", NEAR, TrafficReport(REPORT_S, flows))

    def site(self, vm: str = "shop.web") -> str:
        return self.luc.fleet.host(self.luc.fleet.where(vm)).site

    def told(self, kind: EventKind = EventKind.MIGRATION_START) -> list[str]:
        events = (event for event in self.luc.simulation.events if event.kind == kind)
        return [event.text for event in events if "asked to" not in event.text]

    def ask(self, request: requests.Request[Any]) -> Any:
        agent = SimulatedAgent(self.luc, "h1")
        return agent.run(agent.call(request))

    def state(self) -> str:
        return str(self.ask(requests.Near("shop")).vms[0].state)


@pytest.fixture
def sites() -> Any:
    story = Sites()
    yield story
    story.check()


def test_a_vm_follows_its_users_and_says_why(sites: Sites) -> None:
    sites.start(shop(), on="h1")
    assert sites.state() == "stays: no users"
    sites.use(60.0, h2=90, h3=10)
    assert sites.site() == "s2"
    (move,) = sites.told()
    assert move.endswith("near users: 6 ms at s2 instead of 24 ms")
    sites.use(20.0, h2=90, h3=10)
    found: Nearness = sites.ask(requests.Near("shop"))
    assert found.vms[0].state == "stays: no site is nearer"
    assert found.vms[0].last_move.endswith(move)
    seen = [
        (each.node, each.trips_per_s, each.rtt_ms, round(each.onward_ms or 0)) for each in found.sightings
    ]
    assert seen == [("h2", 90.0, 4.0, 0), ("h3", 10.0, 4.0, 20)]


def test_it_does_not_call_its_site_the_nearest_when_far_users_pause(sites: Sites) -> None:
    sites.start(shop(), on="h1")
    sites.use(15.0, h2=90)
    sites.pass_time(25.0)
    assert sites.state() == "stays: its users are quiet"


def test_neither_a_burst_nor_a_narrow_majority_nor_a_download_moves_it(sites: Sites) -> None:
    sites.start(shop(), on="h1")
    sites.use(15.0, h1=5, h2=10_000)
    sites.use(120.0, h1=5)
    assert not sites.told()
    sites.manage("remove", "shop")
    sites.pass_time(15.0)
    sites.start(shop(), on="h1")
    sites.use(120.0, h1=100, h2=108)
    for _ in range(24):
        sites.report("h3", Flow("shop", 8004, "203.0.113.9", 0.004, 1, 400_000))
        sites.use(REPORT_S, h1=20)
    assert not sites.told()


def test_one_slow_user_must_have_lost_as_much_time_as_the_move_takes(sites: Sites) -> None:
    sites.start(shop(), on="h1")
    sites.use(120.0, h2=1)
    assert sites.site() == "s1"
    assert sites.state().endswith("would have saved 2 s of the 3 s that a move takes")
    sites.use(180.0, h2=1)
    assert sites.site() == "s2"


def test_a_vm_with_a_large_disk_waits_as_long_as_its_copy_takes(sites: Sites) -> None:
    sites.start(shop(), on="h1")
    sites.disk("shop.web").written += 15_000
    sites.pass_time(120.0)
    sites.use(140.0, h2=1000)
    assert sites.site() == "s1"
    assert sites.state().endswith(" of 3 min")
    sites.use(40.0, h2=1000)
    assert sites.site() == "s2"


def test_users_who_go_to_and_fro_do_not_swing_it(sites: Sites) -> None:
    sites.start(shop(), on="h1")
    for _ in range(5):
        sites.use(100.0, h2=100)
        sites.use(100.0, h1=100)
    assert len(sites.told()) == 2


def test_vms_behind_one_port_share_out_the_sites(sites: Sites) -> None:
    sites.start(shop(vm="count = 2"), on="h1")
    sites.use(200.0, h2=100, h3=100)
    assert {sites.site("shop.web1"), sites.site("shop.web2")} == {"s2", "s3"}
    assert len(sites.told()) == 2


def test_a_hard_rule_wins_and_the_next_best_site_gets_the_vm(sites: Sites) -> None:
    sites.start(shop(rules="ban(web, {@h2, @h5});"), on="h1")
    sites.use(90.0, h2=100, h3=60)
    assert sites.site() == "s3"
    assert "ban" in sites.told(EventKind.NEAR_REFUSED)[0]


def test_a_rule_that_no_single_host_can_judge_wins_too(sites: Sites) -> None:
    rules = "among({web, db}, {{@h1, @h4}, {@h2, @h5}});"
    sites.start(shop(vm='[[vm]]\nname = "db"', rules=rules))
    before = sites.site()
    sites.use(90.0, **{"h2" if before == "s1" else "h1": 100})
    assert sites.site() == before
    assert "among" in sites.state()


def test_the_rules_of_the_cluster_win() -> None:
    sites = Sites(rules=ClusterRules())
    sites.start(shop(), on="h1")
    change = RulesChange("ban($ALL_VMS, {@h2, @h5});")
    proposal = sites.ask(requests.PlanRules(change))
    sites.ask(requests.ApplyRules(change, proposal.revision, proposal.plan))
    sites.use(90.0, h2=100)
    assert sites.state().startswith("cannot move to s2: the rules of the cluster keep shop off h2")


def test_a_full_site_gets_the_vm_once_it_has_room(sites: Sites) -> None:
    sites.start(shop(), on="h1")
    for host in ("h2", "h5"):
        sites.started(f"on{host}", "vm", memory_mib=900)
        assert sites.move(f"on{host}.vm", host).outcomes[0].ok or sites.where(f"on{host}.vm") in ("h2", "h5")
    sites.use(120.0, h2=100)
    assert sites.told(EventKind.NEAR_REFUSED) == ["cannot move to s2: no host there has capacity for it"]
    sites.manage("remove", "onh5")
    sites.use(120.0, h2=100)
    assert sites.site() == "s2"


def test_vms_that_take_turns_at_a_udp_port_all_follow_the_users(sites: Sites) -> None:
    ve = shop(vm="count = 2")
    (port,) = ve.publish
    turns = (msgspec.structs.replace(port, nearest=False, protocol="udp", check="udp"),)
    sites.start(msgspec.structs.replace(ve, publish=(), publish_udp=turns), on="h1")
    sites.use(200.0, h2=90)
    assert (sites.site("shop.web1"), sites.site("shop.web2")) == ("s2", "s2")


def test_a_vm_starts_at_its_site_and_returns_there(sites: Sites) -> None:
    sites.start(shop("site:S3"))
    assert (sites.site(), sites.told()) == ("s3", [])
    sites.move("shop.web", "h1")
    sites.until(lambda: sites.site() == "s3", 120.0)


def test_apply_adds_the_rule_and_takes_it_away(sites: Sites) -> None:
    sites.start(shop(""), on="h1")
    for near, change in (("site:s2", "none -> site:s2"), ("", "site:s2 -> none")):
        proposal = sites.ask(requests.Plan(shop(near)))
        assert proposal.settings == (f"near of shop.web: {change}",)
        sites.ask(requests.Apply(shop(near), proposal.plan))
        sites.until(lambda: sites.site() == "s2", 120.0)
    sites.move("shop.web", "h1")
    sites.pass_time(200.0)
    assert sites.site() == "s1"
    with pytest.raises(LucError, match="site s22, which has no host") as error:
        sites.ask(requests.Plan(shop("site:s22")))
    assert "did you mean s2" in error.value.hint


def test_hosts_learn_where_an_address_is_from_the_connections_of_any_ve(sites: Sites) -> None:
    sites.start(shop(OFFICE), on="h1")
    assert sites.state() == "stays: no host has carried a connection with that address"
    for host, rtt_s in (("h1", 0.022), ("h5", 0.002), ("h3", 0.021)):
        for _ in range(2):
            sites.report(host, Flow("other", 0, "192.0.2.0/24", rtt_s, 1, 3))
            sites.pass_time(1.0)
    sites.until(lambda: sites.site() == "s2", 120.0)
    assert sites.told()[0].endswith(f"near {OFFICE}: 2 ms at s2 instead of 22 ms")
    sites.start(shop(OFFICE, name="second"))
    assert (sites.site("second.web"), len(sites.told())) == ("s2", 1)


def test_another_host_takes_over_when_the_follower_dies(sites: Sites) -> None:
    sites.start(shop())
    follower = sites.ask(requests.Near("shop")).follower
    home, users = [host for host in ("h1", "h2", "h3") if host != follower][:2]
    sites.move("shop.web", home)
    sites.use(20.0, **{users: 100})
    sites.luc.crash_host(follower)
    sites.use(120.0, **{users: 100})
    assert sites.site() == f"s{users[1]}"


@pytest.mark.parametrize(
    ("near", "why"),
    [("paris", "near cannot be 'paris'"), ("site:", "near cannot be"), ("127.0.0.1", "at no one place")],
)
def test_a_wrong_rule_is_refused_at_its_line(near: str, why: str) -> None:
    with pytest.raises(InputError, match=why) as error:
        shop(near)
    assert str(error.value).startswith("7:1: ")


def test_users_need_a_published_port() -> None:
    with pytest.raises(InputError, match="publishes no port"):
        parse_ve('[ve]\nname = "a"\nimage = "mini"\n[[vm]]\nname = "b"\nnear = " Users"\n')


SAVING = {
    "dvms": {"consolidate": True},
    "entropy": {"consolidate": True, "period_s": 10.0, "consolidation": {"low_s": 20.0, "cooldown_s": 0.0}},
    "snooze": {"managers": 1, "min_share": 0.5},
    "threshold": {"lower": 0.5, "period_s": 10.0},
}


@pytest.mark.parametrize("strategy", [*SAVING, "queue", "none"])
def test_no_scheduler_takes_the_vm_from_its_users_to_save_power_or_to_end_an_overload(strategy: str) -> None:
    settings = {"strategy": strategy} | ({strategy: SAVING[strategy]} if strategy in SAVING else {})
    sites = Sites(
        msgspec.convert(settings, SchedulerSettings), MonitorSettings(underload=0.5, underload_s=10.0)
    )
    sites.luc.boot("other.big", "h1", 60.0, 512)
    sites.start(shop(), on="h1")
    sites.use(150.0, h2=100)
    home = sites.where("shop.web")
    for vm in ("other.a", "other.b"):
        sites.luc.boot(vm, home, 10.0, 300)
    sites.use(5.0, h2=100)
    for vm in ("other.a", "other.b", "shop.web"):
        sites.luc.fleet.set_demand(vm, 75.0)
    sites.use(60.0, h2=100)
    moves = (
        e
        for e in sites.luc.simulation.events
        if e.kind == EventKind.MIGRATION_END and e.subject == "shop.web"
    )
    went = "".join(sites.luc.fleet.host(str(move.data["destination"])).site for move in moves)
    assert sites.site() == "s2"
    assert set(went.partition("s2")[2]) <= set("s2")
    sites.check()

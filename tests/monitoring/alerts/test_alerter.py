"""Alerts in simulated clusters: each comes once, and once more when it is over, whatever fails."""

from __future__ import annotations

import asyncio
from contextlib import ExitStack

import msgspec
import pytest

from lucos.actors import Actor, address
from lucos.actors.ports import Record
from lucos.api import requests
from lucos.api.alerts import AlertKind
from lucos.api.backups import OF_CLUSTER, TargetAccess
from lucos.common.errors import UnknownObject
from lucos.control.queries.data_at_risk import Risk, risk_facts
from lucos.control.queries.trackers import lineages_of, survey_of
from lucos.control.roster import NAMES
from lucos.environments.backups.records import State, TargetRecord
from lucos.environments.messages import Surveyed
from lucos.model.vefile import VeFile
from lucos.model.vm.redundancy import Degradation, Redundancy, StoreCopies
from lucos.monitoring.alerts import alerter, ledger, webhooks
from lucos.monitoring.alerts.alerter import Alerter
from lucos.monitoring.alerts.ledger import Entry, Ledger
from lucos.monitoring.alerts.messages import ALERTER, COURIER, AlertsSent
from lucos.monitoring.alerts.receivers import Receiver
from lucos.monitoring.alerts.rules import Alert, Sight
from lucos.monitoring.doctor.checks.replicas import examine_redundancy
from lucos.monitoring.doctor.checks.volumes import examine_volumes
from lucos.monitoring.overview.census import Census, census_of
from lucos.monitoring.overview.summary import Summary
from lucos.overlay import MembershipSettings
from lucos.overlay.ring import Ring
from lucos.resources.host.symptoms import PROBE_S, Probed, Space
from lucos.resources.messages import HOST
from lucos.simulator import SimulatedCluster
from lucos.simulator.agent import SimulatedAgent
from lucos.simulator.runtime import EPOCH_S
from lucos.simulator.sleep.power import LiveAgent

GIB = 1 << 30
URL = "http://127.0.0.1/T0KEN"
# Fewer pings, which would take most of the tests' time.
CALM = MembershipSettings(period_s=4.0, suspicion_s=8.0, forget_s=200.0)


class _Courier(Actor):
    def __init__(self, world, luc):
        super().__init__(world)
        self._luc = luc

    def receive(self, message, sender):
        name = message.receiver.name
        fails = bool({self.world.node, name} & self._luc.offline)
        fails |= not webhooks.post_for(message.receiver.secret, self.world.node, message.rows).fits
        if not fails:
            self._luc.got += [(name, f"{row.state} {row.kind} {row.subject}", row) for row in message.rows]
        self.world.send(sender, AlertsSent(message.call_id, "no route" * fails))


@pytest.fixture(autouse=True)
def loops():
    with ExitStack() as Luc.loops:
        yield


class Luc(SimulatedCluster):
    """`offline` are hosts that reach no receiver, and receivers that are down. `line[0]` sends."""

    @classmethod
    def of(cls, hosts, membership=CALM, receiver=True):
        luc = cls.small(1, hosts, membership=membership, disks_stay=True)
        luc.got, luc.offline, luc.line = [], set(), Ring(luc.names).names
        for name in luc.names:
            luc.put(NAMES.key(name), {})
        luc.settle(120.0)
        luc.agents, luc.first = {}, SimulatedAgent(luc, "h1")
        luc.runner = cls.loops.enter_context(luc.first.runtime.runner())
        luc.wait(PROBE_S)
        if receiver:
            luc.add("ops")
            luc.wait(20)
        return luc

    def _boot(self, node):
        super()._boot(node)
        node.spawn(COURIER, lambda world: _Courier(world, self))

    async def _run_alerters(self, seconds):
        for name, node in self.simulation.nodes.items():
            if name in self.agents and not self.agents[name].runtime.alive:
                self.agents.pop(name).controllers.close()
            if node.up and name not in self.agents:
                agent = self.agents[name] = SimulatedAgent(self, name)
                agent.runtime.share_loop(self.first.runtime)
                agent.events.record = self.simulation.record
                agent.alerter = Alerter(agent)
                agent.controllers.start(agent.alerter)
        await asyncio.sleep(seconds)

    def clock(self):
        return EPOCH_S + self.simulation.now_s

    def put(self, key, value):
        self.registry.records[key] = Record(key, msgspec.json.encode(value), 1)

    def do(self, request):
        agent = next(self.agents[name] for name in reversed(self.line) if name in self.agents)
        return self.runner.run(agent.call(request))

    def add(self, name, url=URL, **more):
        self.do(requests.AddReceiver(name, url, test=False, **more))

    def wait(self, seconds, **free_gib):
        for _ in range(round(seconds / PROBE_S)):
            for host, free in free_gib.items():
                probed = Probed((Space("/guests", free * GIB, 1000 * GIB, guests=True),))
                self.simulation.transmit(host, "test", address(host, HOST), probed)
            self.runner.run(self._run_alerters(PROBE_S))
        assert not self.simulation.failures
        assert not [event for event in self.simulation.events if event.kind == "actor.restart"]

    def news(self, seconds, to="ops", **free_gib):
        """What the receiver has got since the last time, and gets in so many seconds."""
        self.wait(seconds, **free_gib)
        mine = [text for name, text, _ in self.got if name == to]
        self.got = [each for each in self.got if each[0] != to]
        return sorted(mine)

    def run_shop(self, more=""):
        self.do(
            requests.Run(file=VeFile(f'[ve]\nname = "shop"\nimage = "mini"\n{more}\n[[vm]]\nname = "db"\n'))
        )


def test_a_damaged_saved_state_is_replaced_from_the_registry():
    luc = Luc.of(3)
    luc.agents.pop("h2").controllers.close()
    luc.simulation.nodes["h2"].durable[ALERTER] = b"{"
    agent = SimulatedAgent(luc, "h2")
    agent.runtime.share_loop(luc.first.runtime)
    luc.runner.run(Alerter(agent)._read_receivers())
    assert b'"ops"' in luc.simulation.nodes["h2"].durable[ALERTER]


def test_without_a_receiver_the_alerter_gets_no_message_and_saves_nothing():
    luc, heard = Luc.of(3, receiver=False), []

    def observe(_time_s, to, _sender, message):
        if to.endswith(f"/{ALERTER}") or "/api-" in to:
            heard.append(type(message).__name__)

    luc.simulation.observers.append(observe)
    for _ in range(2):
        heard.clear()
        luc.wait(60)
        assert {*heard} <= {"MembersChanged"}
        assert all(luc.agents[name].alerter._saved.receivers == () for name in luc.names)
        assert luc.do(requests.Alerts()) == []
        luc.add("ops")
        luc.wait(30)
        assert "Surveyed" in heard
        luc.do(requests.RemoveReceiver("ops"))
        luc.wait(30)


@pytest.mark.parametrize("place", [0, 1], ids=["the sender", "another"])
def test_a_lost_host_is_told_once_also_when_membership_has_forgotten_it(place):
    luc = Luc.of(3)
    lost = luc.line[place]
    luc.crash_host(lost)
    assert luc.news(45) == []
    assert [(row.state, row.subject) for row in luc.do(requests.Alerts())] == [("pending", lost)]
    assert luc.news(400) == [f"firing host-lost {lost}"]
    luc.repair_host(lost)
    assert luc.news(200) == [f"over host-lost {lost}"]
    assert luc.do(requests.Alerts()) == []
    assert [row.state for row in luc.do(requests.Alerts(all=True))] == ["over"]
    assert "T0KEN" not in repr(luc.simulation.events)


def test_a_reboot_is_no_alert_but_an_agent_that_stays_stopped_is_until_its_host_is_removed():
    luc = Luc.of(3, MembershipSettings(period_s=8.0, suspicion_s=16.0))
    luc.stop_agent(host := luc.line[0])
    assert luc.news(800) == []
    assert luc.news(200) == [f"firing host-lost {host}"]
    del luc.registry.records[NAMES.key(host)]
    assert luc.news(100) == [f"over host-lost {host}"]


def test_a_joining_host_is_lost_only_if_its_agent_never_starts():
    luc = Luc.of(2)
    luc.put(NAMES.key("h3"), {"key": "", "address": "h3", "admitted_s": luc.clock()})
    assert luc.news(110) == luc.do(requests.Alerts()) == []
    assert luc.news(200) == ["firing host-lost h3"]


def test_an_alert_outlives_two_senders_and_a_power_cut_of_all():
    luc = Luc.of(4)
    first, second, _, full = luc.line
    assert luc.news(90, **{full: 30}) == [f"firing disk {full}"]
    luc.crash_host(first)
    luc.crash_host(second)
    assert luc.news(120, **{full: 30}) == sorted(f"firing host-lost {it}" for it in (first, second))
    assert luc.news(60, **{full: 8}) == [f"firing host-closed {full}"]
    for host in luc.line[2:]:
        luc.crash_host(host)
    for host in luc.line:
        luc.repair_host(host)
    assert luc.news(150, **{full: 8}) == sorted(f"over host-lost {it}" for it in (first, second))
    assert luc.news(150, **{full: 500}) == [f"over disk {full}", f"over host-closed {full}"]


def test_the_last_host_tells_that_the_registry_has_no_majority_also_after_its_restart():
    luc = Luc.of(3)
    *lost, last = luc.line
    luc.registry.unavailable = True
    for host in luc.line:
        luc.crash_host(host)
    luc.repair_host(last)
    assert luc.news(150, **{last: 30}) == [f"firing disk {last}", "firing registry registry"]
    luc.repair_host(lost[1])
    luc.registry.unavailable = False
    assert luc.news(150, **{last: 30}) == [f"firing host-lost {lost[0]}", "over registry registry"]


def test_silence_ends_no_alert():
    luc = Luc.of(3)
    full = luc.line[1]
    assert luc.news(90, **{full: 30}) == [f"firing disk {full}"]
    luc.crash_host(full)
    assert luc.news(200) == [f"firing host-lost {full}"]
    luc.registry.unavailable = True
    assert luc.news(300) == ["firing registry registry"]


@pytest.mark.parametrize("place", [0, -1], ids=["the sender", "no heir"])
def test_both_sides_of_a_cut_tell_their_own_and_both_end(place, monkeypatch):
    monkeypatch.setattr(alerter, "STANDBYS", 1)
    luc = Luc.of(4)
    luc.cut([alone := luc.line[place]])
    assert luc.news(150) == [f"firing host-lost {alone}", "firing registry registry"]
    luc.heal()
    assert luc.news(150) == [f"over host-lost {alone}", "over registry registry"]


def test_a_cluster_beyond_one_view_has_one_sender():
    luc = Luc.of(26, msgspec.structs.replace(CALM, view_max=24, successors=6))
    assert not luc.simulation.nodes[luc.line[0]].actor("membership").whole
    luc.crash_host(lost := luc.line[0])
    assert luc.news(150) == [f"firing host-lost {lost}"]
    assert [row.subject for row in luc.do(requests.Alerts())] == [lost]


def test_another_host_delivers_what_the_sender_cannot():
    luc = Luc.of(3)
    luc.offline = set(luc.line[:2])
    assert luc.news(120, h1=30) == ["firing disk h1"]
    assert [row.error for row in luc.do(requests.Receivers())] == [""]


def test_a_receiver_that_is_down_holds_up_no_other_and_hears_later_what_it_has_missed():
    luc = Luc.of(2, MembershipSettings(period_s=8.0, suspicion_s=16.0))
    luc.add("chat")
    luc.add("quiet", skip=(AlertKind.DISK, AlertKind.RECEIVER))
    luc.offline = {"chat"}
    assert luc.news(90, h1=30) == ["firing disk h1"]
    assert "no route" in luc.do(requests.Receivers())[0].error
    assert luc.news(950, h1=500) == ["firing receiver chat", "over disk h1"]
    luc.add("late", skip=(AlertKind.RECEIVER,))
    luc.offline = set()
    assert luc.news(400, "chat") == ["firing receiver chat", "over disk h1", "over receiver chat"]
    assert luc.news(0, "quiet") == luc.news(0, "late") == []
    assert [event.kind for event in luc.simulation.events].count("alert.failed") == 1


def test_a_vm_that_pauses_again_and_again_is_one_alert_and_one_paused_by_hand_is_none():
    luc = Luc.of(2)
    luc.run_shop()
    luc.fleet.fail_disk("shop.db", "the drive is full")
    assert luc.news(100) == ["firing vm-paused shop.db"]
    for _ in range(3):
        luc.fleet.repair_disk("shop.db")
        luc.wait(30)
        luc.fleet.fail_disk("shop.db", "the drive is full")
        assert luc.news(30) == []
    luc.fleet.repair_disk("shop.db")
    luc.wait(5)
    luc.do(requests.Pause("shop"))
    assert luc.news(400) == ["over vm-paused shop.db"]


@pytest.mark.parametrize("kind", ["vm-down", "vm-at-risk"])
def test_the_loss_of_a_host_is_followed_by_what_it_does_to_vms(kind):
    luc = Luc.of(2)
    luc.run_shop('durability = "replicated"' if kind == "vm-at-risk" else "")
    luc.wait(60)
    (lost,) = (host for host in luc.names if (host == luc.fleet.where("shop.db")) == (kind == "vm-down"))
    luc.crash_host(lost)
    assert luc.news(400) == [f"firing host-lost {lost}", f"firing {kind} shop.db"]
    luc.repair_host(lost)
    assert luc.news(200) == [f"over host-lost {lost}", f"over {kind} shop.db"]


def test_an_old_backup_is_told_until_there_is_a_new_one():
    luc = Luc.of(1, MembershipSettings(period_s=8.0, suspicion_s=16.0))
    target = TargetRecord("nas", TargetAccess("/mnt/nas", "key"), append_only=True, scrub_days=0)
    luc.put(target.key, target)
    luc.put(State("nas", OF_CLUSTER).key, State("nas", OF_CLUSTER, EPOCH_S - 3 * 86_400))
    assert luc.news(1900) == ["firing backup +luc to nas"]
    luc.registry.unavailable = True
    assert luc.news(200) == ["firing registry registry"]
    luc.registry.unavailable = False
    luc.put(State("nas", OF_CLUSTER).key, State("nas", OF_CLUSTER, luc.clock()))
    assert luc.news(100) == ["over backup +luc to nas", "over registry registry"]


def test_the_ledger_is_bounded_and_counts_the_rest():
    book, hosts = Ledger(), [f"h{number}" for number in range(2000)]
    for time_s in (0.0, 100.0, 200.0):
        book.judge(Sight("h", EPOCH_S + time_s, Surveyed(0, {}, (), ()), hosts, None, {}))
    assert len(book.entries) == 601
    assert book.entries["more/alerts"].alert.text == "1400 more things are wrong"
    for time_s in (300.0, 400.0):
        book.judge(Sight("h", EPOCH_S + time_s, Surveyed(0, {}, (), ()), [], None, {}))
    book.merge((), EPOCH_S + 400.0)
    assert len(book.entries) == ledger.OVER_MAX


def test_hosts_that_a_survey_has_not_reached_are_not_called_lost():
    sight = Sight("h1", EPOCH_S, Surveyed(0, {}, ("the hosts after h1",), ()), ["h2"], None, {})
    assert not [*sight.troubles()]
    assert sight.lacks_data_for(Alert("host-lost", "h2", "", ""))


def test_a_host_that_was_away_for_long_brings_no_alert_back():
    old = Entry(Alert("disk", "h1", "full", ""), EPOCH_S, EPOCH_S, told=frozenset({"ops"}))
    ended = msgspec.structs.replace(old, over_s=EPOCH_S + 86_400, told_over=old.told)
    for days in range(1, 12):
        book, now_s = Ledger([ended]), EPOCH_S + days * 86_400
        book.merge((), now_s)
        book.merge([old], now_s)
        assert all(row.state == "over" for row in book.rows())
        assert not book.owed(Receiver("ops"))


def test_alerts_that_exceed_one_message_come_in_several(monkeypatch):
    monkeypatch.setattr(webhooks, "DISCORD_CHARACTERS_MAX", 400)
    luc = Luc.of(3, receiver=False)
    luc.add("ops", "http://127.0.0.1/api/webhooks/123456789012345678/T0KEN")
    news = luc.news(60, h1=30, h2=30, h3=30)
    assert news == [f"firing disk {host}" for host in luc.names]


def report(luc, host, redundancy):
    luc.simulation.transmit(host, "test", address(host, HOST), Probed(redundancy=redundancy))
    luc.wait(PROBE_S)


def test_a_dead_member_of_the_registry_is_listed_without_a_receiver_and_sent_once_with_one():
    luc = Luc.of(3, receiver=False)
    dead = Degradation("registry", "registry", "h3 does not answer", "restart it")
    for host in ("h1", "h2"):
        report(luc, host, Redundancy((dead,)))
    assert [(row.state, row.kind, row.text) for row in luc.do(requests.Alerts())] == [
        ("firing", "degraded", dead.text)
    ]
    luc.add("ops")
    assert luc.news(180) == ["firing degraded registry"]
    for host in ("h1", "h2"):
        report(luc, host, Redundancy())
    assert luc.news(100) == ["over degraded registry"]


def test_all_views_agree_about_a_stopped_vm_and_unknown_is_not_safe():
    luc = Luc.of(3, receiver=False)
    luc.run_shop()
    luc.do(requests.Stop("shop"))

    def views():
        agent = luc.agents["h1"]
        survey = luc.runner.run(survey_of(agent))
        return [
            luc.do(requests.Ps(stopped=True))[0].at_risk,
            luc.do(requests.Disks(volumes=True))[0].safety.partition("at risk: ")[2],
            "".join(row.text for row in luc.do(requests.Alerts())),
            "".join(finding.text for finding in examine_redundancy(agent, (), survey.snapshots)),
            "".join(concern.text for concern in Summary(census_of(survey, Census(), {})).concerns[:1]),
        ]

    report(luc, "h2", Redundancy(expect_count=True))
    assert all("counted" in view for view in views())
    report(luc, "h1", Redundancy(store=StoreCopies("only on h1", "wait", {"shop.db": "only on h1"})))
    assert views() == ["only on h1"] * 5
    report(luc, "h1", Redundancy(store=StoreCopies()))
    assert views() == [""] * 5


@pytest.mark.parametrize("durability", ["host", "replicated"])
def test_a_dead_host_cannot_hide_the_disk_of_a_stopped_vm(durability):
    luc = Luc.of(3)
    luc.run_shop(f'durability = "{durability}"')
    home = luc.do(requests.Ps())[0].node
    luc.do(requests.Stop("shop"))
    assert not luc.do(requests.Ps(stopped=True))[0].at_risk
    luc.crash_host(home)
    assert "firing degraded the disk of shop.db" in luc.news(400)

    agent, run = next(iter(luc.agents.values())), luc.runner.run
    census = census_of(run(survey_of(agent)), Census(), {}, lineages=run(lineages_of(agent)).values())
    why = luc.do(requests.Ps(stopped=True))[0].at_risk
    assert why.startswith(f"it is on {home}, which does not answer")
    assert ("replica" in why) is (durability == "replicated")
    assert luc.do(requests.Disks(volumes=True))[0].at_risk == census.vms["shop.db"].at_risk == why
    for found in (luc.do(requests.Alerts()), run(examine_volumes(agent)), census.degraded):
        assert [it.text for it in found].count(f"the disk of shop.db is degraded: {why}") == 1


@pytest.mark.parametrize(("hosts", "lost"), [(1, "all data"), (2, "nothing")])
def test_the_store_of_a_single_host_is_lost_with_it(hosts, lost, monkeypatch):
    async def all_is_stored(*_):
        return Risk(0, known=True)

    monkeypatch.setattr("lucos.control.queries.data_at_risk.try_call", all_is_stored)
    luc = Luc.of(hosts, receiver=False)
    facts = luc.runner.run(risk_facts(luc.agents["h1"], "shop.db", "h1"))
    assert facts["lost with its host"].startswith(lost)


def test_all_views_show_what_a_scrub_cannot_repair():
    luc = Luc.of(3)
    luc.run_shop('durability = "replicated"')
    with pytest.raises(UnknownObject, match="bd"):
        luc.do(requests.ScrubDisk("shop.bd"))
    (disk,) = (it for disks in luc.fleet.disks.on.values() for it in disks.values())
    disk.damage = "the copies differ"
    agent, run = luc.agents[disk.host.name], luc.runner.run
    luc.do(requests.ScrubDisk("shop.db"))
    assert "firing degraded data of shop.db" in luc.news(500)
    (row,) = luc.do(requests.Disks(volumes=True))
    assert row.scrubbed_s
    assert row.safety.endswith("damaged: the copies differ")
    census = census_of(run(survey_of(agent)), Census(), {})
    for found in (luc.do(requests.Alerts()), run(examine_volumes(agent)), census.degraded):
        assert [it.text for it in found].count("the disk of shop.db is damaged: the copies differ") == 1
    disk.damage = ""
    luc.do(requests.ScrubDisk("shop.db"))
    assert "over degraded data of shop.db" in luc.news(900)
    kinds = [it.kind for it in luc.simulation.events if it.kind in ("volume.damaged", "volume.scrubbed")]
    assert kinds == ["volume.damaged", "volume.scrubbed"]


@pytest.mark.parametrize("stopped", [False, True])
def test_listings_and_metrics_show_the_disk_of_a_dead_host(stopped, monkeypatch):
    monkeypatch.setattr(SimulatedAgent, "members", LiveAgent.members)
    monkeypatch.setattr(SimulatedAgent, "present", LiveAgent.present)

    def metric():
        text = "".join(luc.runner.run(agent.call(requests.Metrics())) for agent in luc.agents.values())
        return text.count('luc_degraded{part="disk"} 1')

    luc = Luc.of(3, receiver=False)
    luc.run_shop('durability = "host"')
    home = luc.do(requests.Ps())[0].node
    if stopped:
        luc.do(requests.Stop("shop"))
    assert metric() == 0
    luc.crash_host(home)
    luc.wait(60)
    assert metric() == 1
    why = luc.do(requests.Ps(stopped=stopped))[0].at_risk
    assert why.startswith(f"it is on {home}, which does not answer")
    assert luc.do(requests.Disks(volumes=True))[0].at_risk == why

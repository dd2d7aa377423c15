"""What `luc lan` and a migration ask of simulated hosts."""

from __future__ import annotations

import pytest

from lucos.actors.links import AnnounceStations, FindStations, Station, Stations
from lucos.api import requests as r
from lucos.common.errors import Forbidden, Refused, Unreachable
from lucos.hosts.lans.records import AskLans, EndLanTrial, HostLans, LanTried, TryLan
from lucos.hypervisors.simulated.links import SimulatedLinks
from lucos.resources.messages import HOST, LansChanged
from support.web.owners import owned_luc, ve_file

pytestmark = pytest.mark.slow


@pytest.fixture
def luc(tmp_path):
    """The hosts have the LAN `all` on bond0. A trial cuts off the host `cut_off`."""

    async def ask(to, question, timeout_s):
        host = to.partition("/")[0]
        match message := question(0):
            case AskLans():
                return HostLans(0, {"all": "bond0"}, {"all": "bond0"}, {}, {"all": {9: "bond0.9 takes it"}})
            case TryLan() | EndLanTrial():
                made.steps.append(f"{'try' if isinstance(message, TryLan) else 'end'} {host}")
                if host == made.cut_off:
                    raise Unreachable("no answer")
                return LanTried(0)
        return await simulated(to, question, timeout_s)

    with owned_luc(tmp_path) as made:
        simulated, made.agent.runtime.ask = made.agent.runtime.ask, ask
        made.steps, made.cut_off = [], ""
        for agent in made.agents.values():
            agent.runtime.deliver(HOST, LansChanged(("all",)), "test")
        yield made


def test_a_lan_is_recorded_only_after_all_trials(luc):
    office = r.AddLan("office", "bond0", 20)
    with pytest.raises(Forbidden):
        luc.anna(office)
    for host, tried in (("h1", ["try h1"]), ("h2", ["try h1", "try h2"])):
        luc.steps, luc.cut_off = [], host
        with pytest.raises(Refused, match=f"{host}: it did not answer"):
            luc.root(office)
        assert luc.steps == [*tried, "end h1", "end h2"]
        assert [row.name for row in luc.root(r.Lans())] == ["all"]
    luc.cut_off = ""
    luc.root(office)
    row = luc.root(r.AddLan("office", hosts={"h2": "eno1"}))
    assert [host.interface for host in row.hosts] == ["bond0.20", "eno1.20"]
    luc.root(r.RemoveLan("office"))
    assert [row.name for row in luc.root(r.Lans())] == ["all"]


def test_a_trunk_keeps_its_vlans_and_is_announced_after_a_migration(luc, monkeypatch):
    announced, receive, virtual = set(), SimulatedLinks.receive, "00:00:5e:00:01:07"

    def listen(self, message, sender):
        if isinstance(message, AnnounceStations):
            announced.update((self.world.node, each.mac, each.vlan) for each in message.stations)
        elif isinstance(message, FindStations):
            self.world.send(sender, Stations(message.call_id, (Station(message.macs[0], virtual),)))
        else:
            receive(self, message, sender)

    monkeypatch.setattr(SimulatedLinks, "receive", listen)
    with pytest.raises(Refused, match="cannot have this trunk"):
        luc.root(r.Run(file=ve_file("net", 'lan = "all"\nvlans = ["5-20"]')))
    luc.root(r.Run(file=ve_file("net", 'lan = "all"\nvlans = [20]\nfilter = false')))
    with pytest.raises(Refused, match="away from the trunk"):
        luc.root(r.AddLan("office", "bond0", 20))
    there = "h2" if luc.root(r.Info("net.db")).row.node == "h1" else "h1"
    luc.root(r.Migrate("net.db", there))
    mac = luc.root(r.Info("net.db")).spec.lan.mac
    assert announced == {(there, mac, 20), (there, virtual, 0)}

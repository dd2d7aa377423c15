"""The hosts of three simulated cells, 100 ms apart. Paris and Lyon share the network of `shop`."""

import asyncio
import os
from contextlib import closing
from functools import partial, wraps

import pytest
from msgspec.structs import replace

from lucos.actors.links import Arrange
from lucos.common.clock import now_s
from lucos.common.errors import Refused
from lucos.environments.addresses.ve_networks import with_addresses
from lucos.environments.records.spans import SPANS, Span, part_of
from lucos.environments.records.ves import VES
from lucos.model import Boot, Kill, Migrate, Network, Resources, VirtualEnvironment, VmSpec, mac_of
from lucos.model.ve.span import SpanChange
from lucos.networks.aliases import alias_of
from lucos.networks.messages import NETWORKS, PORTS, Departed, Entrance, Prepare, TakePorts
from lucos.networks.spanning import HostReport
from lucos.resources.messages import HOST, Execute
from lucos.simulator import SimulatedCluster
from lucos.simulator.federation import Federation
from lucos.simulator.platform import HostPlan, Platform, SitePlan
from lucos.sites.networks.controller import HOSTS, UPDATE, Listing
from lucos.sites.networks.hooks import spans_changed
from lucos.sites.networks.peers import Update

SITES = {"paris": ["h1", "h2", "h3"], "lyon": ["h4", "h5", "h6"], "nice": ["h7"]}
A, B, C = "shop.a", "shop.b", "shop.c"  # 10.1.0.2 to 10.1.0.4
VMS = tuple(VmSpec(vm, "shop", "mini", fresh=True) for vm in (A, B, C))
SHOP = with_addresses(VirtualEnvironment("shop", VMS, network=Network("10.1.0.0/24", number=7)), {})
SPAN = Span("1", ("paris", "lyon"), SHOP, pending=SpanChange.APPLY)  # else sites without a part would leave


class Story(Federation):
    def __init__(self, hidden=()):
        room = Resources(800.0, 4096.0)
        hosts = tuple(HostPlan(host, site, room) for site, hosts in SITES.items() for host in hosts)
        sites = tuple(SitePlan(site, autonomous=True) for site in SITES)
        platform = Platform(sites, hosts, between_rtt_ms=100.0, registry="voters")
        self.luc = SimulatedCluster(1, platform, overlay="oracle")
        self.arranged, self.calls = {}, []
        self.luc.simulation.observers.append(self._observe)
        super().__init__(self.luc, hidden)
        self.names = {address: name for name, address in self._addresses.items()}
        for name, address in self._addresses.items():
            sites = self.agents["h1"].sites
            self.names[alias_of(sites.cells[self.luc.cell_of[name].name].number, address)] = name

    def _observe(self, _now_s, to, _sender, message):
        if isinstance(message, Arrange):
            self.arranged.setdefault(to.partition("/")[0], []).append(message)

    def _start(self, name):
        agent = super()._start(name)
        connect = agent.sites.open

        def counted(cell, service, address="", **options):
            self.calls += [(name, service)] * (service in (HOSTS, UPDATE))
            return connect(cell, service, address, **options)

        agent.sites.open = counted
        return agent

    async def share(self, span, *hosts):
        for host in hosts:
            await SPANS.update(self.agents[host], "shop", lambda _: span)
            spans_changed(self.agents[host])

    async def do(self, host, action, then_s=3.0):
        done = await self.agents[host].runtime.ask(
            HOST, lambda c: Execute(c, action, "asked", SPAN.spec(action.vm)), 60
        )
        assert done.ok, done.error
        await asyncio.sleep(then_s)

    def routes(self, host):
        """Where the host forwards to, by the last byte of the address."""
        neighbours = (each for segment in self.luc.segments[host] for each in segment.neighbours)
        return {int(n.addresses[0].rpartition(".")[2]): self.names.get(n.host, n.host) for n in neighbours}

    def peers(self, host):
        return {self.names[peer.addresses[0]]: peer for peer in self.tunnels[host].keys.plan().peers}

    def key(self, one, other):
        there, back = self.peers(one)[other], self.peers(other)[one]
        assert (there.public_key, back.public_key) == (
            *(self.tunnels[h].keys.public_key for h in (other, one)),
        )
        assert there.preshared_key == back.preshared_key
        return there.preshared_key


@pytest.fixture
def story():
    async def start():
        await story.share(SPAN, "h1", "h4")
        await asyncio.sleep(3.0)
        await asyncio.gather(story.do("h2", Boot(A, "h2")), story.do("h5", Boot(B, "h5")))
        assert (story.routes("h2"), story.routes("h5")) == ({3: "h5"}, {2: "h2"})

    with closing(Story()) as story:
        story.run(start())
        yield story
        assert not story.luc.simulation.failures


def simulated(test):
    return wraps(test)(lambda story: story.run(test(story)))


@pytest.mark.slow
@simulated
async def test_frames_follow_a_vm_and_only_the_hosts_of_the_network_pay(story):
    await story.do("h5", Migrate(B, "h5", "h6"))
    assert (story.routes("h2"), story.routes("h6")) == ({3: "h6"}, {2: "h2"})
    assert story.key("h2", "h6")
    assert ([*story.peers("h2")], story.peers("h5")) == (["h6"], {})
    await asyncio.sleep(10.0)
    story.calls.clear()
    await asyncio.sleep(40.0)
    assert {*story.calls} == {("h2", HOSTS), ("h6", HOSTS)}
    assert len(story.calls) <= 6

    await story.share(None, "h1")
    await asyncio.sleep(0.1)
    assert (story.routes("h2"), story.peers("h2")) == ({}, {})
    assert story._addresses["h6"] in story.tunnels["h2"].keys.plan().encrypted, "never in plain text"
    await asyncio.sleep(1.0)
    assert story.routes("h6") == {}


@simulated
async def test_a_hand_over_switches_without_a_round_trip(story):
    await story.do("h3", Boot(C, "h3"))
    await story.agents["h5"].runtime.ask(NETWORKS, partial(Prepare, interface=SPAN.spec(C).interface), 5.0)
    await asyncio.sleep(2.0)
    assert story.routes("h2")[4] == story.routes("h5")[4] == "h3"
    story.agents["h3"].runtime.deliver(NETWORKS, Departed(C), "handover")
    await asyncio.sleep(0.01)
    assert story.routes("h2")[4] == "h5"


@simulated
async def test_a_foreign_host_reports_only_what_the_span_record_permits(story):
    await story.do("h3", Boot(C, "h3"))
    lyon, paris = story.networks["h5"]._peers, story._addresses["h2"]
    host = lyon.known.listed["paris"][paris]

    async def send(update, sender="h5"):
        answer = await story.agents[sender].sites.call(
            "paris", UPDATE, update, Update, address=f"{paris}:7416"
        )
        await asyncio.sleep(0.1)
        return answer

    for own in (mac_of(7, 1), mac_of(7, 254), mac_of(8, 238), "x\n"):
        report = HostReport(tuple(mac_of(7, n) for n in range(1, 9)), of_host=(own,))
        await send(replace(lyon.request("paris", host, now_s()), reports={7: report, 8: report}))
        assert story.routes("h2") == {3: "h5", 4: "h3"}
        assert story.tunnels["h2"].keys.plan().shared == ((story._addresses["h5"], 7),)

    empty = replace(lyon.request("paris", host, now_s()), reports={})
    with pytest.raises(Refused, match="WireGuard key"):
        await send(replace(empty, proof=bytes(32)))
    await send(replace(empty, sent_s=1.0))
    assert (await send(empty, "h7")).reports is None
    assert (await story.agents["h7"].sites.call("paris", HOSTS, b"", Listing)).hosts == ()
    assert story.routes("h2") == {3: "h5", 4: "h3"}


@pytest.mark.slow
@simulated
async def test_tunnels_outlast_a_cut_and_an_agent_and_changes_arrive_after_healing(story):
    key = story.key("h2", "h5")
    story.luc.cut(SITES["lyon"])
    story.arranged["h2"].clear()
    story.tunnels["h2"].keys.renew(os.urandom(32), 0.0)
    story.luc.simulation.nodes["h2"].crash()
    await asyncio.sleep(3.0)
    story.luc.start_agent("h2")
    await story.do("h6", Boot(C, "h6"), then_s=1000.0)
    assert {len(each.segments[0].neighbours) for each in story.arranged["h2"]} == {1}
    assert (story.routes("h2"), story.key("h2", "h5")) == ({3: "h5"}, key)
    story.luc.heal()
    await asyncio.sleep(25.0)
    assert story.routes("h2") == {3: "h5", 4: "h6"}
    assert story.key("h2", "h5") != key


@pytest.mark.slow
@simulated
async def test_a_failover_a_reboot_with_new_keys_and_removals(story):
    story.luc.crash_host("h5")
    del story.tunnels["h5"]
    await story.do("h6", Boot(B, "h6"))
    assert story.routes("h2") == {3: "h6"}
    story.luc.repair_host("h5")
    await asyncio.sleep(10.0)
    await story.do("h6", Migrate(B, "h6", "h5"))
    assert story.routes("h2") == {3: "h5"}
    assert story.key("h2", "h5")

    await story.do("h6", Boot(C, "h6"))
    story.luc.crash_host("h5")
    await story.agents["h4"].roster.remove("h5", "root", 1.0)
    await asyncio.sleep(22.0)
    assert [*story.peers("h2")] == ["h6"]
    sites = story.agents["h1"].sites
    await sites.remove(sites.cells["lyon"].number, "lyon")
    await asyncio.sleep(11.0)
    assert (story.routes("h2"), story.peers("h2")) == ({}, {})


@pytest.mark.slow
@simulated
async def test_a_dead_host_keeps_a_vm_only_while_its_cell_owns_the_vm(story):
    await story.do("h3", Boot(C, "h3"))
    await VES.put(story.agents["h1"], "shop", part_of(SHOP, [A, C]))
    story.luc.crash_host("h3")
    await story.do("h5", Boot(C, "h5"), then_s=30.0)
    assert story.routes("h2")[4] == "h3"
    await VES.update(story.agents["h1"], "shop", lambda _: part_of(SHOP, [A]))
    await asyncio.sleep(11.0)
    assert story.routes("h2")[4] == "h5"


@pytest.mark.slow
@simulated
async def test_published_ports_prefer_the_own_cell_and_leave_out_a_cut_one(story):
    entrance = Entrance("shop", 7, "10.1.0.0/24", 1450, (2, 3), 80)
    ports = {80: entrance, 81: replace(entrance, nearest=False)}
    for site in ("paris", "lyon"):
        for number, host in enumerate(SITES[site]):
            story.luc.simulation.transmit(host, PORTS, NETWORKS, TakePorts((number,), ports))

    def targets():
        return [[int(to[-4]) for to in each.to] for each in story.arranged["h1"][-1].passing]

    await asyncio.sleep(10.0)
    assert story.routes("h5") == {2: "h2", 254: "h1", 253: "h2", 252: "h3", 238: "h4", 236: "h6"}
    assert (targets(), [*story.peers("h1")]) == ([[2], [2, 3]], ["h5"])
    story.luc.cut(SITES["lyon"])
    await asyncio.sleep(31.0)
    assert targets() == [[2], [2]]
    story.luc.heal()
    await story.do("h2", Kill(A, "h2"), then_s=20.0)
    assert targets() == [[3], [3]]


@pytest.mark.slow
def test_frames_follow_a_vm_between_hidden_sites_whose_relay_is_no_member():
    async def history():
        await asyncio.sleep(30.0)
        await story.share(replace(SPAN, members=("lyon", "nice")), "h4", "h7")
        await asyncio.gather(story.do("h7", Boot(A, "h7")), story.do("h5", Boot(B, "h5"), then_s=20.0))
        assert (story.routes("h7"), story.routes("h5")) == ({3: "h5"}, {2: "h7"})
        story.wan.reset_router("lyon")
        await story.do("h5", Migrate(B, "h5", "h6"), then_s=50.0)
        assert (story.routes("h7"), story.routes("h6")) == ({3: "h6"}, {2: "h7"})
        assert story.key("h6", "h7")
        assert (story.peers("h7")["h6"].endpoint[0], story.peers("h6")["h7"].endpoint) == ("127.0.0.1", None)
        assert (await story.networks["h6"].findings())[0].text.endswith("of nice, over the site link")
        assert not story.networks["h5"]._paths._callees
        assert not any(map(story.peers, SITES["paris"]))

    with closing(Story(hidden=["lyon", "nice"])) as story:
        story.run(history())


@pytest.mark.slow
@simulated
async def test_a_site_that_starts_to_need_relays_changes_to_aliases_once(story):
    story.wan.firewalled.add(("nice", "paris"))
    await asyncio.sleep(90.0)
    aliases = [(story.tunnels[host].keys.alias,) for host in ("h2", "h5")]
    assert [story.peers("h5")["h2"].addresses, story.peers("h2")["h5"].addresses] == aliases
    story.arranged["h2"].clear()
    story.wan.firewalled.clear()
    await asyncio.sleep(90.0)
    assert not story.agents["h2"].sites.cells["paris"].relayed
    assert (story.routes("h2"), story.arranged["h2"]) == ({3: "h5"}, [])

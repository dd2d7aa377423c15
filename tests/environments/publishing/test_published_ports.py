"""Ports that VEs publish: each has one owner, every host takes it, and VMs that answer get connections."""

from __future__ import annotations

from collections.abc import Iterator

import msgspec
import pytest
from test_addressing import change, networked
from test_data_disks import DATA, having
from ve_stories import Story

from lucos.actors import Message, node_of
from lucos.actors.links import Arrange, Check, Checked, FindListeners, KnowNames, Listeners, Passing
from lucos.environments.publishing.publisher import POLL_S
from lucos.hypervisors.simulated.links import SimulatedLinks
from lucos.model import DataDisk, Network, Publish, VirtualEnvironment
from lucos.networks.host_addresses import HostAddresses
from lucos.volumes.records import DISKS

WEB = Publish(443, ("shop.web1", "shop.web2"), 8443)


class Ports(Story):
    """By host `taken` is what it does with connections, `names` those of VMs that its programs find."""

    def __init__(self, nodes: int = 3) -> None:
        super().__init__(nodes)
        self.taken: dict[str, tuple[Passing, ...]] = {}
        self.names: dict[str, dict[str, str]] = {}
        self.luc.simulation.observers.append(self._watch)

    def _watch(self, _now_s: float, to: str, _sender: str, message: Message) -> None:
        if isinstance(message, Arrange):
            self.taken[node_of(to)] = message.passing
        elif isinstance(message, KnowNames):
            self.names[node_of(to)] = message.names

    def everywhere(self, *passing: Passing) -> None:
        """Soon all hosts do this."""
        self.until(lambda: self.taken == dict.fromkeys(self.luc.names, passing))


@pytest.fixture
def story() -> Iterator[Ports]:
    told = Ports()
    yield told
    told.check()


def shop(*published: Publish, name: str = "shop", subnet: str = "10.1.0.0/24") -> VirtualEnvironment:
    ve = networked(name, "web1", "web2", network=Network(subnet))
    return msgspec.structs.replace(ve, publish=published)


def test_every_host_takes_a_published_port_by_an_address_of_its_own(story: Ports) -> None:
    assert not story.run(shop(WEB)).error
    story.everywhere(Passing(443, ("10.1.0.2:8443", "10.1.0.3:8443")))
    hosts = {segment.host for node in story.luc.names for segment in story.luc.segments[node]}
    assert hosts == {"10.1.0.252/24", "10.1.0.253/24", "10.1.0.254/24"}


def test_many_hosts_take_a_port_within_seconds() -> None:
    story = Ports(16)
    assert not story.run(shop(WEB)).error
    story.until(lambda: len(story.taken) == 16 and all(story.taken.values()), 5.0)
    links = [segment.host for node in story.luc.names for segment in story.luc.segments[node]]
    assert len(set(links)) == 16


def test_the_reports_of_other_hosts_do_not_have_a_host_choose_all_its_addresses_anew(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    story, look, looks = Ports(16), HostAddresses.poll, []
    monkeypatch.setattr(HostAddresses, "poll", lambda *args, **more: looks.append(look(*args, **more)))
    assert not story.run(shop(WEB)).error
    story.pass_time(5.0)
    assert len(looks) < 16 * 5, "each of 16 hosts hears 15 others"


def test_a_port_has_one_owner(story: Ports) -> None:
    assert not story.run(shop(WEB)).error
    blog = Publish(443, ("blog.web1",), 80)
    other = shop(blog, name="blog", subnet="10.2.0.0/24")
    answer = story.run(other)
    assert (answer.kind, answer.error) == ("Refused", "port 443 is published by the VE shop")
    assert list(story.records) == ["ve/shop"], "a VE gets all or nothing"
    assert not story.manage("remove", "shop").error
    assert not story.run(other).error
    story.everywhere(Passing(443, ("10.2.0.2:80",)))


def test_published_ports_change_while_the_ve_runs(story: Ports) -> None:
    assert not story.run(shop()).error
    assert not change(story, shop(WEB))
    story.everywhere(Passing(443, ("10.1.0.2:8443", "10.1.0.3:8443")))
    assert not change(story, shop(msgspec.structs.replace(WEB, port=80, vms=("shop.web2",))))
    story.everywhere(Passing(80, ("10.1.0.3:8443",)))


def test_every_host_knows_the_vms_by_name(story: Ports) -> None:
    ve = networked("My_Shop", "Web1", "web2", "db.main", network=Network("10.1.0.0/24"))
    port = Publish(443, ("My_Shop.Web1",), 80)
    assert not story.run(msgspec.structs.replace(ve, publish=(port,))).error
    names = {"web1": "10.1.0.2", "web2": "10.1.0.3", "db-main": "10.1.0.4"}
    known = {f"{name}.my-shop.luc": address for name, address in names.items()}
    story.until(lambda: story.names == dict.fromkeys(story.luc.names, known))
    assert not story.manage("remove", "My_Shop").error
    story.until(lambda: not any(story.names.values()))


def test_ranges_that_hosts_know_do_not_overlap(story: Ports) -> None:
    assert not story.run(shop(WEB)).error
    answer = story.run(shop(Publish(80, ("blog.web1",), 80), name="blog"))
    assert "overlaps 10.1.0.0/24, which shop has" in answer.error


def test_a_program_keeps_its_port(story: Ports, monkeypatch: pytest.MonkeyPatch) -> None:
    real = SimulatedLinks.receive

    def with_sshd(self: SimulatedLinks, message: Message, sender: str) -> None:
        if isinstance(message, FindListeners) and self.world.node == "h2" and 443 in message.ports:
            self.world.send(sender, Listeners(message.call_id, {443: "nginx"}))
        else:
            real(self, message, sender)

    monkeypatch.setattr(SimulatedLinks, "receive", with_sshd)
    assert story.run(shop(WEB)).error == "port 443 is taken by nginx on h2"
    assert not story.records


def test_connections_go_to_vms_that_answer(story: Ports, monkeypatch: pytest.MonkeyPatch) -> None:
    real, silent = SimulatedLinks.receive, {"10.1.0.2"}

    def checked(self: SimulatedLinks, message: Message, sender: str) -> None:
        if isinstance(message, Check):
            self.world.send(sender, Checked(message.call_id, message.address not in silent))
        else:
            real(self, message, sender)

    monkeypatch.setattr(SimulatedLinks, "receive", checked)
    assert not story.run(shop(WEB)).error
    story.everywhere(Passing(443, ("10.1.0.3:8443",)))
    silent.clear()
    story.everywhere(Passing(443, ("10.1.0.2:8443", "10.1.0.3:8443")))


def test_a_host_whose_agent_starts_again_keeps_its_address_and_its_ports(story: Ports) -> None:
    assert not story.run(shop(WEB)).error
    both = Passing(443, ("10.1.0.2:8443", "10.1.0.3:8443"))
    story.everywhere(both)
    before = {node: story.luc.segments[node][0].host for node in story.luc.names}
    for name in story.luc.names:
        story.luc.simulation.nodes[name].crash()
        story.luc.simulation.nodes[name].start()
        story.taken.clear()
        story.pass_time(POLL_S)
        assert story.luc.segments[name][0].host == before[name]
        assert story.taken.get(name, (both,)) == (both,)


def test_a_vm_that_asks_for_the_address_of_a_host_gets_it(story: Ports) -> None:
    assert not story.run(shop(WEB)).error
    story.everywhere(Passing(443, ("10.1.0.2:8443", "10.1.0.3:8443")))
    wanted = networked(
        "shop", "web1", "web2", "db", network=Network("10.1.0.0/24", fixed={"shop.db": "10.1.0.254"})
    )
    assert not change(story, msgspec.structs.replace(wanted, publish=(WEB,)))

    def hosts() -> set[str]:
        return {segment.host for node in story.luc.names for segment in story.luc.segments[node]}

    story.until(lambda: hosts() == {"10.1.0.251/24", "10.1.0.252/24", "10.1.0.253/24"})


@pytest.mark.parametrize("stopped", [False, True])
def test_a_change_that_is_refused_for_a_disk_leaves_ports_and_disks(story: Ports, stopped: bool) -> None:
    assert not story.run(having(shop(name="blog", subnet="10.2.0.0/24"), "blog.web1", DATA)).error
    assert not story.run(shop(WEB)).error
    before = story.luc.registry.records["published"].value
    changed = having(shop(Publish(80, WEB.vms, 80)), "shop.web1", DataDisk("logs", 1), DATA)
    if stopped:
        assert not story.manage("shutdown", "shop").error
    error = story.run(changed).error if stopped else change(story, changed)
    assert error == "blog.web1 has the disk data"
    assert story.luc.registry.records["published"].value == before
    assert DISKS.key("logs") not in story.luc.registry.records

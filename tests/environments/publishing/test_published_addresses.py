"""Ports at addresses of their own: exactly one living host has each, and another one takes it over."""

from __future__ import annotations

from collections.abc import Iterator
from random import Random

import pytest
from test_published_ports import Ports, shop

from lucos.actors import Message
from lucos.actors.links import FindPlace, HaveAddress, Passing, Place
from lucos.hypervisors.simulated.links import SimulatedLinks
from lucos.model import Publish
from lucos.resources.leases import LeaseSettings
from lucos.resources.messages import HOST, SetDraining

OWN = "192.0.2.50"
WEB = Publish(443, ("shop.web1", "shop.web2"), 8443, address=OWN)
BOTH = ("10.1.0.2:8443", "10.1.0.3:8443")
TTL_S = LeaseSettings().ttl_s


class Addresses(Ports):
    """Nobody ever has an address that another host has, too."""

    def has(self, address: str = OWN) -> list[str]:
        now_s = self.luc.simulation.now_s
        return [node for node, until_s in self.luc.addresses.get(address, {}).items() if until_s > now_s]

    def _watch(self, now_s: float, to: str, sender: str, message: Message) -> None:
        super()._watch(now_s, to, sender, message)
        assert len(self.has()) <= 1

    def holder(self) -> str:
        """Who has it, soon."""
        self.until(lambda: bool(self.has()), TTL_S + 3.0)
        return self.has()[0]


@pytest.fixture
def story() -> Iterator[Addresses]:
    told = Addresses()
    yield told
    told.check()


def test_another_host_takes_the_address_over_when_its_host_dies(story: Addresses) -> None:
    assert not story.run(shop(WEB)).error
    story.everywhere(Passing(443, BOTH, OWN))
    first = story.holder()
    story.pass_time(60.0)
    assert story.has() == [first], "it stays where it is"
    story.luc.simulation.nodes[first].crash()
    story.until(lambda: bool(story.has()) and story.has() != [first], TTL_S + 3.0)
    story.luc.simulation.nodes[first].start()
    story.pass_time(60.0)
    assert first not in story.has()


def test_an_address_that_comes_after_its_ve_has_ended_is_given_back(
    story: Addresses, monkeypatch: pytest.MonkeyPatch
) -> None:
    late, real = list[tuple[SimulatedLinks, Message, str]](), SimulatedLinks.receive

    def slow(self: SimulatedLinks, message: Message, sender: str) -> None:
        if isinstance(message, HaveAddress) and message.lasts_s:
            late.append((self, message, sender))
        else:
            real(self, message, sender)

    monkeypatch.setattr(SimulatedLinks, "receive", slow)
    assert not story.run(shop(WEB)).error
    story.until(lambda: bool(late))
    assert not story.manage("remove", "shop").error
    story.pass_time(1.0)  # the hosts hear of it
    real(*late[-1])
    assert story.has()
    story.until(lambda: not story.has(), 1.0)
    assert not [event for event in story.luc.simulation.events if event.kind == "address.held"]


def test_a_host_that_loses_its_link_has_another_one_take_over(
    story: Addresses, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert not story.run(shop(WEB)).error
    first, real = story.holder(), SimulatedLinks.receive

    def unplugged(self: SimulatedLinks, message: Message, sender: str) -> None:
        if isinstance(message, FindPlace | HaveAddress) and self.world.node == first:
            self.world.send(sender, Place(message.call_id))
        else:
            real(self, message, sender)

    monkeypatch.setattr(SimulatedLinks, "receive", unplugged)
    del story.luc.addresses[OWN][first]  # nobody hears it
    story.until(lambda: bool(story.has()) and story.has() != [first], TTL_S)
    assert "address.refused" in story.kinds(first)


def test_an_agent_that_starts_again_keeps_the_address(story: Addresses) -> None:
    assert not story.run(shop(WEB)).error
    first = story.holder()
    story.luc.simulation.nodes[first].crash()
    story.luc.simulation.nodes[first].start()
    for _ in range(60):
        story.pass_time(0.5)
        assert story.has() == [first]


@pytest.mark.parametrize("seed", range(4))
def test_one_host_has_the_address_whatever_breaks(seed: int) -> None:
    chance, story = Random(seed), Addresses(5)
    assert not story.run(shop(WEB)).error
    for _ in range(6):
        story.holder()
        story.break_something(chance, 20.0)
        story.pass_time(chance.uniform(1.0, 20.0))
        story.mend()
    story.holder()
    story.check()


def test_two_ves_have_the_same_port_at_two_addresses(story: Addresses) -> None:
    assert not story.run(shop(WEB)).error
    blog = Publish(443, ("blog.web1",), 80, address=OWN)
    answer = story.run(shop(blog, name="blog", subnet="10.2.0.0/24"))
    assert answer.error == f"port 443 of {OWN} is published by the VE shop"
    other = Publish(443, ("blog.web1",), 80, address="192.0.2.51")
    assert not story.run(shop(other, name="blog", subnet="10.2.0.0/24")).error
    story.everywhere(Passing(443, BOTH, OWN), Passing(443, ("10.2.0.2:80",), "192.0.2.51"))
    assert not story.manage("remove", "shop").error
    story.until(lambda: not story.has())
    assert [key for key in story.luc.registry.records if key.startswith("address/")] == ["address/192.0.2.51"]


@pytest.mark.parametrize(
    ("place", "why"),
    [
        (Place(0, "eth0", taken="the machine 02:00:00:00:00:07 answers for it on eth0"), "is taken (h"),
        (Place(0), "no host is on the subnet of"),
    ],
    ids=["another machine has it", "no host can have it"],
)
def test_an_address_that_hosts_cannot_have_is_refused(
    story: Addresses, monkeypatch: pytest.MonkeyPatch, place: Place, why: str
) -> None:
    real = SimulatedLinks.receive

    def found(self: SimulatedLinks, message: Message, sender: str) -> None:
        if isinstance(message, FindPlace):
            self.world.send(sender, Place(message.call_id, place.device, taken=place.taken))
        else:
            real(self, message, sender)

    monkeypatch.setattr(SimulatedLinks, "receive", found)
    assert why in story.run(shop(WEB)).error
    assert not story.records


def drain(story: Addresses, node: str) -> None:
    assert story.client.ask(node, HOST, lambda c: SetDraining(c, True))


def test_a_host_that_is_emptied_hands_its_addresses_over(story: Addresses) -> None:
    assert not story.run(shop(WEB)).error
    first = story.holder()
    story.pass_time(5.0)
    drain(story, first)
    story.until(lambda: bool(story.has()) and story.has() != [first], 2.5)
    for name in story.luc.names:
        drain(story, name)
    story.pass_time(10.0)
    last = story.holder()
    story.pass_time(60.0)
    assert story.has() == [last], "somebody must have it"

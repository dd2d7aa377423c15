"""A published port prefers the nearest VMs that answer."""

from __future__ import annotations

import pytest
from msgspec.structs import replace
from test_addressing import change, networked
from test_published_ports import Ports

from lucos.actors import Message
from lucos.actors.links import Check, Checked
from lucos.hypervisors.simulated.links import SimulatedLinks
from lucos.model import Network, Publish, Resources
from lucos.networks.published_ports import nearest
from lucos.overlay.members import Coordinate, Member
from lucos.simulator import SimulatedCluster
from support.asking import Client


def host(name: str, away_ms: float | None, site: str = "") -> Member:
    return Member(name, name, 0, 0, site, coordinate=None if away_ms is None else Coordinate(away_ms / 1000))


def test_hosts_are_equally_near_within_a_margin() -> None:
    me = host("me", 0)
    assert nearest(me, [me, host("a", 2), host("b", 20)]) == {"me", "a"}
    assert nearest(me, [host("a", 80), host("b", 95), host("c", 110)]) == {"a", "b"}
    assert nearest(me, [me, host("new", None), host("b", 20)]) == {"me", "new"}


def test_an_estimate_that_wavers_changes_nothing() -> None:
    me = host("me", 0)
    assert nearest(me, [me, host("a", 7)], before={"me", "a"}) == {"me", "a"}
    assert nearest(me, [me, host("a", 7)], before={"me"}) == {"me"}
    assert nearest(me, [me, host("a", 12)], before={"me", "a"}) == {"me"}


def test_the_own_site_comes_first_whatever_is_measured() -> None:
    me = host("me", 0, "lyon")
    assert nearest(me, [me, host("busy", 30, "lyon"), host("b", 1, "nantes")]) == {"me", "busy"}


class Sites(Ports):
    """h1 and h4 are at one site, h2 and h5 at the next, h3 and h6 at the third."""

    def __init__(self) -> None:
        self.luc = SimulatedCluster.small(1, 6, sites=3, capacity=Resources(200.0, 1024.0), disks_stay=True)
        self.luc.settle()
        self.client, self.taken, self.names = Client(self.luc), {}, {}
        self.luc.simulation.observers.append(self._watch)

    def leads(self, **vms: set[int]) -> None:
        """Soon these hosts pass new connections to the VMs with those addresses in 10.1.0.0/24."""
        wanted = {node: {f"10.1.0.{n}:80" for n in numbers} for node, numbers in vms.items()}
        self.until(
            lambda: {n: {to for port in self.taken.get(n, ()) for to in port.to} for n in vms} == wanted
        )


def test_connections_stay_at_their_site_while_a_vm_answers_there(monkeypatch: pytest.MonkeyPatch) -> None:
    real, silent = SimulatedLinks.receive, set[str]()

    def checked(self: SimulatedLinks, message: Message, sender: str) -> None:
        if isinstance(message, Check):
            self.world.send(sender, Checked(message.call_id, message.address not in silent))
        else:
            real(self, message, sender)

    monkeypatch.setattr(SimulatedLinks, "receive", checked)
    story, port = Sites(), Publish(80, ("shop.web1", "shop.web2", "shop.web3"), 80)
    ve = networked("shop", "web1", "web2", "web3", network=Network("10.1.0.0/24"))
    assert not story.run(replace(ve, publish=(port,))).error
    for vm, node in zip(port.vms, ("h1", "h4", "h2"), strict=True):
        assert not story.move(vm, node).error
    story.leads(h1={2, 3}, h4={2, 3}, h2={4}, h5={4}, h3={2, 3, 4})
    silent.add("10.1.0.4")
    story.leads(h2={2, 3}, h5={2, 3})
    silent.clear()
    assert not story.move("shop.web2", "h6").error
    story.leads(h1={2}, h2={4}, h3={3})
    assert not change(story, replace(ve, publish=(replace(port, nearest=False),)))
    story.leads(h1={2, 3, 4}, h2={2, 3, 4})

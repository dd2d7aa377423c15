"""Ports for UDP and IPv6: a file must ask for them, and each has one owner."""

from __future__ import annotations

import msgspec
import pytest
from test_addressing import change
from test_published_ports import Ports

from lucos.actors import Message
from lucos.actors.links import Check, Checked, Passing
from lucos.common.errors import InputError
from lucos.environments.vefile.reader import parse_ve
from lucos.hypervisors.simulated.links import SimulatedLinks
from lucos.model import VirtualEnvironment, to_json

UDP, IPV6 = 'protocol = "udp"', "ipv6 = true"
BOTH = ("10.1.0.2:53", "10.1.0.3:53")


def dns(*ports: str, name: str = "dns", network: str = 'subnet = "10.1.0.0/24"') -> VirtualEnvironment:
    text = f'[ve]\nname = "{name}"\nimage = "mini"\n[[vm]]\nname = "ns"\ncount = 2\n[network]\n{network}\n'
    return parse_ve(text + "".join(f'[[publish]]\nport = 53\nto = "ns"\n{more}\n' for more in ports))


def test_tcp_and_udp_of_one_number_are_two_ports() -> None:
    story = Ports()
    assert not story.run(dns(UDP)).error
    story.everywhere(Passing(53, BOTH, protocol="udp"))
    assert story.run(dns(UDP, name="b", network="")).error == "port 53/udp is published by the VE dns"
    assert not story.run(dns("", name="b", network='subnet = "10.2.0.0/24"')).error
    assert not story.manage("remove", "dns").error
    story.everywhere(Passing(53, ("10.2.0.2:53", "10.2.0.3:53")))


def test_a_udp_port_has_a_check_and_an_address_of_its_own(monkeypatch: pytest.MonkeyPatch) -> None:
    real = SimulatedLinks.receive

    def checked(self: SimulatedLinks, message: Message, sender: str) -> None:
        if isinstance(message, Check) and (message.address, message.protocol) == ("10.1.0.2", "udp"):
            self.world.send(sender, Checked(message.call_id, False))
        else:
            real(self, message, sender)

    monkeypatch.setattr(SimulatedLinks, "receive", checked)
    story, own = Ports(), 'address = "192.0.2.50"'
    assert not story.run(dns("", f"{UDP}\n{own}")).error
    story.everywhere(Passing(53, BOTH), Passing(53, BOTH[1:], "192.0.2.50", protocol="udp"))
    story.until(lambda: bool(story.luc.addresses.get("192.0.2.50")))
    assert not change(story, dns(f'{UDP}\ncheck = "tcp"'))
    story.everywhere(Passing(53, BOTH, protocol="udp"))


def test_only_a_port_that_asks_for_ipv6_takes_it() -> None:
    story, network = Ports(), 'subnet = "10.1.0.0/24"\nsubnet6 = "fd01::/64"'
    assert not story.run(dns("", network=network)).error
    story.everywhere(Passing(53, BOTH))
    assert not change(story, dns(IPV6, UDP, network=network))
    by_ipv6 = Passing(53, ("[fd01::2]:53", "[fd01::3]:53"))
    story.everywhere(Passing(53, BOTH), by_ipv6, Passing(53, BOTH, protocol="udp"))
    own = {segment.host6 for segments in story.luc.segments.values() for segment in segments}
    assert own == {"fd01::fc/64", "fd01::fd/64", "fd01::fe/64"}
    other = dns(f"{IPV6}\n{UDP}", name="b", network='subnet6 = "fd01::/64"')
    assert "overlaps fd01::/64, which dns has" in story.run(other).error
    everything = dns(f"{IPV6}\n{UDP}", name="b", network='subnet6 = "2000::/3"')
    assert story.run(everything).error == "b cannot publish a port by IPv6 with the range 2000::/3"


def test_ipv6_is_refused_where_linux_would_take_no_such_address(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("lucos.environments.addresses.ve_networks.guest_mtu", lambda _members: 1230)
    story = Ports()
    assert "its MTU is 1230, and IPv6 needs 1280" in story.run(dns(IPV6)).error
    assert not story.run(dns("")).error


def test_a_new_ve_gets_an_ipv6_range_and_keeps_it() -> None:
    story = Ports()
    assert not story.run(dns(IPV6)).error
    story.everywhere(Passing(53, BOTH), Passing(53, ("[fd6c:7563:0:1::2]:53", "[fd6c:7563:0:1::3]:53")))
    assert not change(story, dns(""))
    story.everywhere(Passing(53, BOTH))
    assert not change(story, dns(IPV6))
    assert not story.run(dns(name="old", network="")).error
    refusal = change(story, dns(f"{IPV6}\n{UDP}", name="old", network=""))
    assert "old exists without IPv6, and its network cannot change" in refusal


@pytest.mark.parametrize(
    ("ports", "network", "said"),
    [
        ((UDP, UDP), "", "port 53/udp is published twice"),
        (('protocol = "sctp"',), "", "publish.protocol"),
        (('check = "udp"',), "", "a TCP port cannot be checked by udp"),
        ((UDP,), 'allow = ["tcp/53"]', "nobody may reach port 53/udp of ns"),
        ((IPV6,), 'allow = ["tcp/53 from 192.0.2.0/24"]', "its rules name IPv4 callers only"),
        ((f'{IPV6}\naddress = "192.0.2.50"',), "", "a port at 192.0.2.50 takes IPv4 only"),
    ],
)
def test_a_file_is_told_what_cannot_work(ports: tuple[str, ...], network: str, said: str) -> None:
    with pytest.raises(InputError, match=said):
        dns(*ports, network=network)


def test_an_older_host_never_takes_a_udp_port_for_tcp() -> None:
    assert msgspec.json.decode(to_json(dns(UDP)))["value"]["publish"] == []

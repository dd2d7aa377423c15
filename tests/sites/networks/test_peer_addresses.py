"""Which addresses two hosts of different sites use in their tunnel, and who calls where."""

import pytest
from msgspec.structs import replace

from lucos.common.errors import Refused
from lucos.control.federation.directory import Cell
from lucos.networks.encryption import Endpoint
from lucos.networks.spanning import HostReport, Slot
from lucos.simulator.adapters import SimulatedTunnels
from lucos.sites.networks.peers import Grant, Known, Peers

HQ, SHOP = Cell("hq", 0, (), "", ()), Cell("shop", 255, (), "", ())
FORWARDED, HIDDEN = replace(HQ, forwarded=("203.0.113.1:8416",)), replace(SHOP, hidden=True)


def host(own, other, address, relay=""):
    peers = Peers(SimulatedTunnels(Endpoint("h1", address, 7410, relay=relay)).keys, Known(b""))
    peers.set_directory(own.name, {own.name: own, other.name: other})
    peers.known.grants[7] = Grant("till", Slot(), {other.name: Slot()}, ("10.1.0.0/24",), {})
    peers.own = {7: HostReport(("mac",))}
    return peers


def meet(hq, shop):
    for one, other in [(hq, shop), (shop, hq)] * 2:
        listed = other.presence()[one._name]
        one.set_listed(other._name, (listed,))
        request, address = (
            one.request(other._name, listed, 0.0),
            one.address_with(other._name, listed.public_key),
        )
        one.answered(other._name, address, request, other.answer(one._name, request, 0.0), 0.0)


def test_a_shop_calls_the_port_forward_of_an_office_that_has_its_own_address():
    hq, shop = host(FORWARDED, HIDDEN, "192.168.1.2"), host(HIDDEN, FORWARDED, "192.168.1.2")
    meet(hq, shop)
    assert ([*hq.routes()], [route.direct for route in shop.routes()]) == ([], [(("203.0.113.1", 8410),)])
    assert [*hq.tunnels({}), *shop.tunnels({})] == [shop._keys.alias, hq._keys.alias]


def test_a_host_that_has_joined_its_site_from_behind_nat_calls():
    hq, shop = host(HQ, SHOP, "198.18.0.9", relay="h2"), host(SHOP, HQ, "203.0.113.2")
    meet(hq, shop)
    assert ([route.direct for route in hq.routes()], [*shop.routes()]) == ([(("203.0.113.2", 7410),)], [])


@pytest.mark.parametrize(("cell", "address"), [(HIDDEN, "203.0.113.2"), (SHOP, "241.0.0.1")])
def test_a_site_cannot_list_the_address_or_alias_of_another(cell, address):
    hq, listed = host(HQ, cell, "203.0.113.1"), host(SHOP, HQ, address).presence()["hq"]
    hq.set_listed("shop", (replace(listed, knows_aliases=False),))
    assert hq.address_with("shop", listed.public_key).startswith("255.")


def test_a_host_of_release_0_4_keeps_its_tunnel_and_a_hidden_site_asks_for_its_upgrade():
    hq, shop = host(HQ, SHOP, "203.0.113.1"), host(SHOP, HQ, "203.0.113.2")
    meet(hq, shop)
    old = replace(hq.presence()["shop"], knows_aliases=False)
    shop.set_listed("hq", (old,))
    shop.set_directory("shop", {"hq": FORWARDED, "shop": replace(SHOP, unreached_by="depot")})
    assert [*shop.tunnels({})] == ["203.0.113.1"]
    assert not shop.request("hq", old, 0.0).aliased
    shop.set_directory("shop", {"hq": HQ, "shop": HIDDEN})
    with pytest.raises(Refused, match="its release"):
        shop.request("hq", old, 0.0)


def test_a_host_with_the_alias_of_another_is_noticed():
    hq = host(HQ, HIDDEN, "203.0.113.1")
    hq.set_listed("shop", tuple(host(HIDDEN, HQ, at).presence()["hq"] for at in ("10.0.0.1", "10.15.66.68")))
    hq.set_directory("hq", {"hq": FORWARDED, "shop": HIDDEN})
    assert [each.address for each in hq.shadowed["shop"]] == ["10.0.0.1"]

"""VMs on LANs: what files say of them, where they run, and what stays theirs."""

from __future__ import annotations

import msgspec
import pytest
from ve_stories import Story, environment

from lucos.common.errors import InputError
from lucos.environments.messages import ENVIRONMENTS, PlanVe
from lucos.environments.vefile.reader import parse_ve
from lucos.model import LanLink, Platform, VirtualEnvironment

FILE = """
[ve]
name = "shop"
image = "mini"

[[vm]]
name = "web"
count = 2
lan = "office"
address = "192.0.2.50/24"
gateway = "192.0.2.1"

[[vm]]
name = "db"
lan = "office"

[[vm]]
name = "batch"
"""


def test_a_file_puts_vms_on_a_lan() -> None:
    web1, web2, db, batch = parse_ve(FILE).vms
    assert web1.lan == LanLink("office", "192.0.2.50/24", "192.0.2.1")
    assert web2.lan == LanLink("office", "192.0.2.51/24", "192.0.2.1")
    assert db.lan == LanLink("office")
    assert batch.lan is None
    assert parse_ve(FILE).network is None


@pytest.mark.parametrize(
    ("old", "new", "said"),
    [
        ("192.0.2.50/24", "192.0.2.50", 'on a LAN it is like address = "192.0.2.50/24"'),
        ("192.0.2.50/24", "192.0.2.254/24", "192.0.2.255, for shop.web2, is no address of a machine"),
        ("192.0.2.1", "198.51.100.1", "'198.51.100.1' is no address in 192.0.2.0/24"),
        ('lan = "office"\naddress', "address", "gateway needs lan and address"),
        ('db"\nlan = "office"', 'db"\nlan = "Office 1"', "1 to 10 of a-z, digits and -"),
        (
            'db"\nlan = "office"',
            'db"\nlan = "office"\naddress = "192.0.2.51/24"',
            "shop.web2 already has 192.0.2.51",
        ),
    ],
)
def test_errors_say_what_a_lan_needs(old: str, new: str, said: str) -> None:
    assert old in FILE
    with pytest.raises(InputError) as wrong:
        parse_ve(FILE.replace(old, new, 1), file="shop.luc")
    assert said in f"{wrong.value.message} {wrong.value.hint}"
    assert wrong.value.message.startswith("shop.luc:")


def on(lan: str, name: str, *vms: str, address: str = "") -> VirtualEnvironment:
    ve = environment(name, *vms)
    link = LanLink(lan, address)
    return msgspec.structs.replace(ve, vms=tuple(msgspec.structs.replace(vm, lan=link) for vm in ve.vms))


@pytest.fixture
def offices(story: Story) -> Story:
    """h3 is not on the LAN of the others."""
    for node in story.luc.names:
        agent = story.luc.simulation.nodes[node]
        agent.crash()
        platform = Platform(lans=() if node == "h3" else ("office",))
        story.luc._host = msgspec.structs.replace(story.luc._host, platform=platform)
        agent.start()
    story.pass_time(30.0)
    return story


def test_vms_run_and_move_only_where_their_lan_is(offices: Story) -> None:
    assert not offices.run(on("office", "shop", "a", "b", "c", "d")).error
    assert {offices.where(f"shop.{vm}") for vm in "abcd"} == {"h1", "h2"}
    refused = offices.move("shop.a", "h3")
    assert refused.error == "shop.a cannot move to h3, which lacks the LAN office"
    nowhere = offices.run(on("cellar", "odd", "a"))
    assert nowhere.error == "odd.a asks for the LAN cellar, which no host has"
    assert nowhere.hint == "there are: office"


def test_a_vm_keeps_its_mac_address_and_nobody_else_gets_its_address(offices: Story) -> None:
    def mac() -> str:
        spec = offices.luc.fleet.host(offices.where("shop.a")).domains["shop.a"].spec
        assert spec.lan
        return spec.lan.mac

    shop = on("office", "shop", "a", address="192.0.2.50/24")
    assert not offices.run(shop).error
    before = mac()
    assert before.startswith("06:")
    assert not offices.manage("shutdown", "shop").error
    assert not offices.run(shop).error
    assert mac() == before
    refused = offices.run(on("office", "other", "a", address="192.0.2.50/24"))
    assert refused.error == "other.a cannot have 192.0.2.50: shop.a has it"


def test_a_vm_does_not_go_on_booting_from_the_network_unnoticed(offices: Story) -> None:
    plain = '[ve]\nname = "shop"\nimage = "mini"\n[[vm]]\nname = "a"\nlan = "office"\n'
    assert not offices.run(parse_ve(plain + 'network_boot = "first"')).error
    planned = offices.client.ask("h1", ENVIRONMENTS, lambda call: PlanVe(call, parse_ve(plain)))
    assert planned.proposal.settings == ("network_boot of shop.a: first -> none (needs a reboot)",)


ROUTER = """
[ve]
name = "edge"
image = "mini"

[[vm]]
name = "other"
[[vm.card]]

[[vm]]
name = "router"
mac = "00-50-56-AA-BB-01"
[[vm.card]]
lan = "office"
[[vm.card]]
mac = "0050.56aa.bb02"

[network]
"""


@pytest.mark.parametrize(
    ("old", "new", "said"),
    [
        ("0050.56aa.bb02", "00:50:56", "16:1: '00:50:56' is no MAC address"),
        ("0050.56aa.bb02", "01:00:5e:00:00:01", "16:1: 01:00:5e:00:00:01 is a multicast or reserved"),
        ("bb02", "bb01", "16:1: edge.router already has 00:50:56:aa:bb:01"),
        ('"router"', '"router"\ncount = 2', "13:1: 2 VMs cannot share a MAC address"),
        ("[network]", "", "12:1: vm.mac needs a network"),
        ('lan = "office"', 'address = "192.0.2.9/24"', "14:1: a NIC without a LAN has no address"),
        ('lan = "office"', 'lam = "office"', "14:1: .* did you mean lan"),
    ],
)
def test_an_error_in_a_nic_is_at_its_line(old: str, new: str, said: str) -> None:
    with pytest.raises(InputError, match=said):
        parse_ve(ROUTER.replace(old, new), file="edge.luc")


def test_a_vm_brings_its_mac_addresses_and_a_copy_of_it_is_refused(offices: Story) -> None:
    def macs() -> list[str]:
        spec = offices.luc.fleet.host(offices.where("edge.router")).domains["edge.router"].spec
        return [spec.interface.card_mac, *(link.mac for link in spec.links)]

    assert not offices.run(parse_ve(ROUTER)).error
    first, given, last = macs()
    assert (first, given[:3], last) == ("00:50:56:aa:bb:01", "06:", "00:50:56:aa:bb:02")
    assert "lacks the LAN office" in offices.move("edge.router", "h3").error
    assert not offices.manage("shutdown", "edge").error
    assert not offices.run(parse_ve(ROUTER)).error
    assert macs() == [first, given, last]
    refused = offices.run(parse_ve(ROUTER.replace("edge", "copy")))
    assert refused.error == f"copy.router cannot have the MAC address {last}: edge.router has {last}"


def test_rules_count_on_a_lan_where_callers_have_no_ve() -> None:
    ruled = FILE.replace('"db"', '"db"\nallow = ["tcp/22", "tcp/5432 from ve:shop"]')
    vms = parse_ve(f"{ruled}[network]\nallow = []").vms
    assert [vm.lan_allow for vm in vms] == [(), (), ("tcp/22",), None]
    assert parse_ve(ruled.replace(" from ve:shop", "")).vms[2].lan_allow == ("tcp/22", "tcp/5432")
    with pytest.raises(InputError, match="needs a network"):
        parse_ve(ruled)

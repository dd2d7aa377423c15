"""VMs get their addresses once: no other VM has them, and they outlive changes of the VE."""

from __future__ import annotations

from ipaddress import IPv4Network

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st
from ve_stories import Story, environment

from lucos.actors.ports import REGISTRY
from lucos.common.errors import Refused
from lucos.environments.addresses.subnet_pool import SubnetPool
from lucos.environments.addresses.ve_networks import NoAddress, number_vms
from lucos.environments.messages import ENVIRONMENTS, ApplyVe, PlanVe
from lucos.model import CloudInit, Interface, Network, Row, VirtualEnvironment
from lucos.networks.settings import HOST_NETWORKS, NETWORK_SETTINGS, HostNetworks, NetworkSettings
from lucos.networks.underlay import MTU_TAG, guest_mtu
from lucos.overlay.members import Member
from lucos.registry.encoding import write

RANGE = Network("10.1.0.0/24", "fd01::/64")


def networked(name: str, *vms: str, network: Network = RANGE) -> VirtualEnvironment:
    return msgspec.structs.replace(environment(name, *vms), network=network)


def links(story: Story, ve: str) -> dict[str, Interface]:
    """By VM, as on record; what runs has the same."""
    recorded = {vm.id: vm.interface for vm in story.records[f"ve/{ve}"].vms if vm.interface}
    for host in story.luc.fleet.hosts:
        for vm in host.domains.values():
            assert vm.spec.ve != ve or vm.spec.interface == recorded.get(vm.spec.id)
    return recorded


def change(story: Story, ve: VirtualEnvironment) -> str:
    """Plan and apply; why not."""
    planned = story.client.ask("h1", ENVIRONMENTS, lambda c: PlanVe(c, ve))
    if planned.proposal is None:
        return str(planned.error)
    applied = story.client.ask("h1", ENVIRONMENTS, lambda c: ApplyVe(c, ve, planned.proposal.plan))
    return str(applied.error)


def test_vms_of_a_ve_have_addresses_and_names_in_its_range(story: Story) -> None:
    fixed = msgspec.structs.replace(RANGE, fixed={"shop.db": "10.1.0.2"}, uplink=True)
    assert not story.run(networked("shop", "web1", "web2", "db", network=fixed)).error
    hosts = (Row("web", 1, 2, "10.1.0.3"), Row("db", None, 1, "10.1.0.2"))
    assert links(story, "shop") == {
        f"shop.{vm}": Interface(
            1, f"02:00:00:01:00:0{n}", (f"10.1.0.{n}/24", f"fd01::{n}/64"), "10.1.0.1/24", hosts=hosts
        )
        for vm, n in (("web1", 3), ("web2", 4), ("db", 2))
    }


def test_vms_find_each_other_by_the_names_of_their_guests_and_as_typed(story: Story) -> None:
    assert not story.run(networked("Shop", "Web_1", "Web_2", "db.prod")).error
    assert links(story, "Shop")["Shop.db.prod"].hosts == (
        Row("web-", 1, 2, "10.1.0.2"),
        Row("db-prod", None, 1, "10.1.0.4"),
        Row("Web_", 1, 2, "10.1.0.2"),
        Row("db.prod", None, 1, "10.1.0.4"),
    )


def test_ves_have_networks_of_their_own_and_ranges_if_they_ask_for_none(story: Story) -> None:
    for ve in ("one", "two", "three"):
        assert not story.run(networked(ve, "a", network=Network())).error
    found = [links(story, ve)[f"{ve}.a"] for ve in ("one", "two", "three")]
    assert len({link.network for link in found}) == len({link.addresses for link in found}) == 3


def test_a_ve_without_a_network_has_no_interfaces(story: Story) -> None:
    story.started("shop", "a")
    assert links(story, "shop") == {}


def test_vms_keep_their_addresses_when_others_come_and_go(story: Story) -> None:
    assert not story.run(networked("shop", "a", "b", "c")).error
    before = links(story, "shop")
    assert not change(story, networked("shop", "d", "c", "b"))
    after = links(story, "shop")
    assert {vm: link.addresses for vm, link in after.items() if vm in before} == {
        vm: before[vm].addresses for vm in ("shop.b", "shop.c")
    }
    assert after["shop.d"].addresses == ("10.1.0.5/24", "fd01::5/64")


def test_a_ve_keeps_its_mtu_when_it_changes(story: Story, monkeypatch: pytest.MonkeyPatch) -> None:
    with monkeypatch.context() as at_its_start:
        at_its_start.setattr("lucos.environments.addresses.ve_networks.guest_mtu", lambda _: 1370)
        assert not story.run(networked("shop", "a")).error
    assert not change(story, networked("shop", "a", "b"))
    assert [link.mtu for link in links(story, "shop").values()] == [1370, 1370]


def test_a_ve_keeps_the_secret_by_which_its_vms_are_known(story: Story) -> None:
    def told(seed: str, *vms: str) -> VirtualEnvironment:
        ve = networked("shop", *vms)
        specs = (msgspec.structs.replace(vm, cloud_init=CloudInit(host_seed=seed)) for vm in ve.vms)
        return msgspec.structs.replace(ve, vms=tuple(specs))

    assert not story.run(told("first", "a")).error
    assert not change(story, told("another", "a", "b"))
    assert [vm.cloud_init for vm in story.records["ve/shop"].vms] == [CloudInit(host_seed="first")] * 2


def test_the_network_of_a_ve_that_runs_cannot_change(story: Story) -> None:
    assert not story.run(networked("shop", "a")).error
    other = networked("shop", "a", network=Network("10.2.0.0/24"))
    assert "its network cannot change" in change(story, other)
    taken = msgspec.structs.replace(RANGE, fixed={"shop.b": "10.1.0.2"})
    assert "shop.b cannot have 10.1.0.2: it is for shop.a" in change(
        story, networked("shop", "a", "b", network=taken)
    )
    assert list(links(story, "shop")) == ["shop.a"]


def test_networks_with_an_uplink_are_apart(story: Story) -> None:
    uplink = Network("10.1.0.0/24", uplink=True)
    assert not story.run(networked("one", "a", network=uplink)).error
    assert not story.run(networked("two", "a", network=Network("10.1.0.0/16"))).error
    refused = story.run(networked("three", "a", network=Network("10.1.0.0/16", uplink=True)))
    assert (refused.kind, refused.error) == (
        "Refused",
        "the range 10.1.0.0/16 overlaps 10.1.0.0/24, which one has",
    )
    assert "ve/three" not in story.records


def test_the_smallest_link_between_hosts_says_how_long_packets_may_be() -> None:
    hosts = [Member("h1", "10.0.0.1", 1, 2), Member("h2", "10.0.0.2", 1, 2, tags={MTU_TAG: "1400"})]
    assert [guest_mtu(hosts[:1]), guest_mtu(hosts)] == [1450, 1350]
    assert guest_mtu([Member("h1", "fd00::1", 1, 2)]) == 1430


def test_jumbo_frames_stay_within_a_site() -> None:
    hosts = [Member(site, "10.0.0.1", 1, 2, site=site, tags={MTU_TAG: "9000"}) for site in "aab"]
    assert [guest_mtu(hosts[:2]), guest_mtu(hosts)] == [8950, 1450]


@given(st.integers(20, 30), st.integers(1, 40), st.data())
def test_numbers_are_unique_and_in_range_or_there_are_too_few(
    prefix: int, count: int, data: st.DataObject
) -> None:
    subnet = IPv4Network(f"10.1.0.0/{prefix}")
    vms = [f"v{n}" for n in range(count)]
    numbers = st.integers(2, max(2, subnet.num_addresses - 2))
    held = data.draw(st.dictionaries(st.sampled_from(vms), numbers).filter(_unique))
    try:
        found = number_vms(subnet, vms, {}, held)
    except NoAddress:
        assert count > subnet.num_addresses - 3
    else:
        assert {*found} == {*vms}
        assert _unique(found)
        assert held.items() <= found.items()
        assert all(2 <= number <= subnet.num_addresses - 2 for number in found.values())


def _unique(numbers: dict[str, int]) -> bool:
    return len({*numbers.values()}) == len(numbers)


def test_new_subnets_avoid_the_routes_of_hosts_and_come_from_the_pool(story: Story) -> None:
    def subnet_of_new(name: str, key: str, value: object) -> str:
        assert story.client.ask("h1", REGISTRY, write(key, value, 0)).ok
        assert not story.run(networked(name, "a", network=Network(uplink=True))).error
        return story.records[f"ve/{name}"].network.subnet

    assert (
        subnet_of_new("one", HOST_NETWORKS.key("h2"), HostNetworks(routes=("10.64.0.0/12",)))
        == "10.80.1.0/24"
    )
    assert (
        subnet_of_new("two", HOST_NETWORKS.key("h3"), HostNetworks(routes=("10.0.0.0/8",))) == "198.18.2.0/24"
    )
    assert (
        subnet_of_new("three", NETWORK_SETTINGS.prefix, NetworkSettings("10.200.0.0/16")) == "10.200.3.0/24"
    )
    assert not change(story, networked("one", "a", "b", network=Network(uplink=True)))
    assert links(story, "one")["one.b"].addresses == ("10.80.1.3/24",)


def test_a_full_pool_refuses_only_networks_that_hosts_route() -> None:
    pool = SubnetPool(NetworkSettings("10.9.0.0/16"), [HostNetworks(("10.9.0.7", "fd00::1"))], [])
    routed = networked("shop", "a", network=Network(uplink=True))
    assert {pool.take(routed, 1, 18) for _ in range(3)} == {f"10.9.{n}.0/18" for n in (64, 128, 192)}
    with pytest.raises(Refused, match="shop needs a /18"):
        pool.take(routed, 1, 18)
    assert pool.take(networked("closed", "a", network=Network()), 1, 18)

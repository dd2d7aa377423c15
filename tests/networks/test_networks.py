"""Hosts forward to where VMs are: at once when all goes well, and in the end whatever went wrong."""

from __future__ import annotations

from functools import partial
from typing import Any

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st
from network_stories import Story, spec

from lucos.actors import Message, node_of
from lucos.actors.links import Arrange
from lucos.environments.messages import ForgetHost
from lucos.model import Boot, Kill, Migrate
from lucos.networks.messages import NETWORKS, PORTS, Compare, Enter, Entered, Entrance, Exit, TakePorts
from lucos.networks.tracker import AWAY_S, COMPARE_S, VISIT_S
from lucos.overlay import MembershipSettings, successor_order
from lucos.resources.messages import ENVIRONMENTS


def test_hosts_of_one_network_forward_to_each_other_and_others_know_nothing_of_it() -> None:
    story = Story()
    story.boot("shop.a1", "h1")
    story.boot("shop.a2", "h2")
    story.boot("other.a1", "h1", number=2)
    story.boot("other.a3", "h3", number=2)
    story.pass_time(0.5)
    assert story.neighbours("h1") == {"4": "h2"}
    assert story.neighbours("h1", 2) == {"5": "h3"}
    assert [segment.network for segment in story.luc.segments["h3"]] == [2]
    story.assert_exact()


def test_a_network_leaves_a_host_with_its_last_vm() -> None:
    story = Story()
    story.boot("shop.a1", "h1")
    story.boot("shop.a2", "h1")
    story.kill("shop.a1")
    assert len(story.luc.segments["h1"]) == 1
    story.kill("shop.a2")
    story.pass_time(0.1)
    assert story.luc.segments["h1"] == ()


def test_all_forward_to_a_vm_within_a_tenth_of_a_second_of_its_arrival() -> None:
    story = Story()
    for vm, node in (("shop.a1", "h1"), ("shop.a2", "h2"), ("shop.a3", "h3")):
        story.boot(vm, node)
    story.pass_time(1.0)
    story.tell("h3", Migrate("shop.a3", "h3", "h1"))
    simulation = story.luc.simulation
    assert simulation.run(simulation.now_s + 60.0, stop=lambda: story.luc.fleet.where("shop.a3") == "h1")
    story.pass_time(0.1)
    assert story.neighbours("h1") == {"4": "h2"}
    assert story.neighbours("h2") == {"3": "h1", "5": "h1"}
    story.assert_exact()


def test_the_network_is_at_the_destination_before_the_vm_comes() -> None:
    story = Story()
    story.boot("shop.a1", "h1")
    story.tell("h1", Migrate("shop.a1", "h1", "h2"))
    simulation = story.luc.simulation
    assert simulation.run(simulation.now_s + 5.0, stop=lambda: bool(story.luc.fleet.migrations()))
    story.pass_time(0.1)
    assert story.luc.fleet.migrations()
    assert story.neighbours("h2") == {"3": "h1"}


def test_an_agent_that_starts_changes_nothing_before_it_knows_where_vms_are() -> None:
    story = Story()
    story.boot("shop.a1", "h1")
    story.boot("shop.a2", "h2")
    story.pass_time(1.0)
    node, before = story.luc.simulation.nodes["h1"], story.luc.segments["h1"]
    node.crash()
    node.start()
    simulation = story.luc.simulation
    assert not simulation.run(simulation.now_s + 5.0, stop=lambda: story.luc.segments["h1"] != before)


def test_a_host_with_vms_knows_from_whom_to_take_frames_as_hosts_come_and_go() -> None:
    story = Story(4)
    told: dict[str, tuple[str, ...]] = {}

    def watch(_now_s: float, to: str, _sender: str, message: Message) -> None:
        if isinstance(message, Arrange):
            told[node_of(to)] = message.hosts

    story.luc.simulation.observers.append(watch)
    story.boot("shop.a1", "h1")
    assert told["h1"] == ("h1", "h2", "h3", "h4")
    story.luc.crash_host("h4")
    story.pass_time(AWAY_S + 5.0)
    assert told["h1"] == ("h1", "h2", "h3")
    story.luc.repair_host("h4")
    story.pass_time(5.0)
    assert told["h1"] == ("h1", "h2", "h3", "h4")


def test_vms_reach_each_other_while_an_agent_is_upgraded() -> None:
    story = Story()
    story.boot("shop.a1", "h1")
    story.boot("shop.a2", "h2")
    story.pass_time(1.0)
    agent = story.luc.simulation.nodes["h2"]
    agent.crash()
    story.pass_time(60.0)
    assert story.neighbours("h1") == {"4": "h2"}
    assert story.neighbours("h2") == {"3": "h1"}
    agent.start()
    story.pass_time(COMPARE_S)
    story.assert_exact()


def test_who_missed_a_move_learns_of_it() -> None:
    story = Story()
    for vm, node in (("shop.a1", "h1"), ("shop.a2", "h2")):
        story.boot(vm, node)
    network = story.luc.simulation.network
    network.hold_s = 0.0
    network.cut(["h3"], ["h1"])
    story.move("shop.a2", "h3")
    story.pass_time(0.2)
    assert story.neighbours("h1") == {}
    network.heal()
    story.pass_time(COMPARE_S + 1.0)
    story.assert_exact()


def test_a_host_enters_a_network_for_as_long_as_somebody_there_calls_a_vm() -> None:
    story = Story()
    story.boot("shop.a1", "h1")
    link = story.specs["shop.a1"].interface
    assert link
    first = story.client.ask("h2", NETWORKS, lambda c: Enter(c, link))
    assert first == Entered(first.call_id, "10.1.0.254/24")
    assert story.client.ask("h2", NETWORKS, lambda c: Enter(c, link)).address == first.address
    story.pass_time(0.1)
    assert story.neighbours("h1") == {"254": "h2"}
    story.client.tell("h2", NETWORKS, lambda _: Exit(1))
    story.pass_time(0.1)
    assert story.neighbours("h2") == {"3": "h1"}
    story.client.tell("h2", NETWORKS, lambda _: Exit(1))
    story.pass_time(0.1)
    assert story.luc.segments["h2"] == ()
    story.assert_exact()


def test_in_a_crowd_who_missed_a_move_learns_where_they_meet_whom_to_ask() -> None:
    story = Story(150, crowd=True)
    hosts = [f"h{n * 12}" for n in range(1, 9)]
    for number, host in enumerate(hosts):
        story.boot(f"shop.a{number}", host)
    story.pass_time(5.0)
    story.assert_exact()
    network = story.luc.simulation.network
    network.hold_s = 0.0
    network.cut(["h150"], ["h12"])
    story.move("shop.a7", "h150")
    story.pass_time(1.0)
    assert "9" not in story.neighbours("h12")
    network.heal()
    asked: list[str] = []

    def watch(_now_s: float, to: str, _sender: str, message: Message) -> None:
        if isinstance(message, Compare):
            asked.append(node_of(to))

    story.luc.simulation.observers.append(watch)
    story.pass_time(2 * VISIT_S + 1.0)
    story.assert_exact()
    assert 0 < len(asked) < len(hosts)
    asked.clear()
    story.pass_time(2 * VISIT_S)
    assert not asked


def test_a_host_that_takes_no_ports_any_more_leaves_nothing_behind() -> None:
    story = Story()
    port = TakePorts((3,), {443: Entrance("shop", 1, "10.1.0.0/24", 1450, (2,), 443)})
    story.luc.simulation.transmit("h2", PORTS, NETWORKS, port)
    story.pass_time(1.0)
    assert story.luc.segments["h2"][0].host == "10.1.0.251/24"
    story.luc.simulation.transmit("h2", PORTS, NETWORKS, TakePorts((), {}))
    story.pass_time(1.0)
    assert story.luc.segments["h2"] == ()


_HOSTS = ("h1", "h2", "h3", "h4")
_VMS = tuple(f"{ve}.a{n}" for ve in ("shop", "other") for n in (1, 2, 3))
_hosts, _vms = st.sampled_from(_HOSTS), st.sampled_from(_VMS)
_steps = st.one_of(
    st.tuples(st.just("boot"), _vms, _hosts),
    st.tuples(st.just("move"), _vms, _hosts),
    st.tuples(st.just("kill"), _vms),
    st.tuples(st.sampled_from(("crash", "restart", "lose", "repair")), _hosts),
    st.tuples(st.just("cut"), _hosts, _hosts),
    st.tuples(st.just("heal")),
)


def _take(story: Story, step: tuple[Any, ...]) -> None:
    """Begin one step, if it makes sense; nobody waits for its end."""
    luc = story.luc
    match step:
        case "boot", vm, host if vm not in luc.fleet.running():
            story.tell(host, Boot(vm, host))
        case "move", vm, host if vm in luc.fleet.running():
            source = luc.fleet.running()[vm][0]
            story.tell(source, Migrate(vm, source, host))
        case "kill", vm if vm in luc.fleet.running():
            source = luc.fleet.running()[vm][0]
            story.tell(source, Kill(vm, source))
        case "crash", host:
            luc.simulation.nodes[host].crash()
        case "restart", host if not luc.simulation.nodes[host].up:
            luc.simulation.nodes[host].start()
        case "lose", host:
            luc.crash_host(host)
        case "repair", host if not luc.fleet.host(host).up:
            luc.repair_host(host)
        case "cut", one, other:
            luc.simulation.network.cut([one], [other])
        case ("heal",):
            luc.simulation.network.heal()


@settings(max_examples=40, suppress_health_check=list(HealthCheck))
@given(st.integers(0, 999), st.lists(st.tuples(_steps, st.floats(0.0, 4.0)), max_size=25))
@pytest.mark.slow
def test_at_rest_every_entry_is_right_whatever_happened(
    seed: int, history: list[tuple[tuple[Any, ...], float]]
) -> None:
    story = Story(len(_HOSTS), seed)
    story.specs = {vm: spec(vm, 1 if vm.startswith("shop") else 2) for vm in _VMS}
    for step, pause_s in history:
        _take(story, step)
        story.pass_time(pause_s)
    story.luc.simulation.network.heal()
    for host in _HOSTS:
        story.luc.repair_host(host)
    # Until members know each other, actions have ended, and what was expected in vain is given up.
    story.pass_time(120.0)
    story.assert_exact()


@pytest.mark.parametrize("hosts", [3, 120])
def test_a_vm_is_reached_when_it_restarts_on_a_host_that_died_with_it_before(hosts):
    story = Story(hosts, crowd=hosts > 3)
    story.boot("shop.vm1", "h1")
    for host in ("h2", "h3"):
        story.boot("shop.vm2", host)
        story.pass_time(5.0)
        story.luc.crash_host(host)
        story.client.ask("h1", ENVIRONMENTS, partial(ForgetHost, node=host))  # else its VM may still run
    story.luc.repair_host("h2")
    story.pass_time(0.5)
    story.boot("shop.vm2", "h2")
    story.pass_time(35.0)
    assert story.neighbours("h1") == {"4": "h2"}


def test_agents_that_restart_one_after_the_other_soon_find_their_vms_again():
    story = Story(120, crowd=True)
    story.boot("shop.vm1", "h1")
    story.boot("shop.vm2", "h2")
    story.pass_time(5.0)
    for act in (story.luc.stop_agent, story.luc.start_agent):
        for host in ("h1", "h2"):
            act(host)
            story.pass_time(1.0)
    for _ in range(10):
        story.pass_time(1.0)
        assert (story.neighbours("h1"), story.neighbours("h2")) == ({"4": "h2"}, {"3": "h1"})


@pytest.mark.parametrize("hosts", [3, 120])
@pytest.mark.sample(1)
def test_a_new_agent_forwards_to_the_vms_of_a_host_whose_agent_is_stopped(hosts):
    story = Story(hosts, crowd=hosts > 3)
    story.boot("shop.vm1", "h1")
    story.boot("shop.vm2", "h2")
    story.pass_time(5.0)
    story.luc.stop_agent("h1")
    story.luc.stop_agent("h2")
    story.pass_time(5.0)
    story.luc.start_agent("h1")
    story.pass_time(120.0)
    assert story.neighbours("h1") == {"4": "h2"}
    story.pass_time(AWAY_S)
    assert story.neighbours("h1") == {}


def test_a_new_vm_is_reached_at_once_when_the_meeting_place_has_just_restarted():
    story = Story(150, crowd=True)
    story.boot("shop.vm1", "h1")
    story.pass_time(5.0)
    place = successor_order(story.luc.names, "network/1")[0]
    story.luc.stop_agent(place)
    story.pass_time(3.0)
    story.luc.start_agent(place)
    far = next(name for name in story.luc.names[1:] if name not in story.luc.oracle.view_of("h1"))
    story.boot("shop.vm2", far)
    story.pass_time(1.0)
    story.assert_exact()


def test_a_host_that_was_cut_off_catches_up_at_once():
    story = Story(150, crowd=True)
    story.luc.simulation.network.hold_s = 0.0
    story.boot("shop.vm1", "h1")
    story.luc.cut(["h1"])
    story.pass_time(5.0)
    story.boot("shop.vm2", "h2")
    story.pass_time(1.0)
    story.luc.heal()
    story.pass_time(2.0)
    story.assert_exact()


def test_vms_find_each_other_after_one_more_host_has_made_all_views_partial():
    views = MembershipSettings(view_max=8, successors=2)
    story = Story(views.whole_max + 1, sites=1, membership=views)
    story.luc.crash_host("h8")
    story.pass_time(45.0)
    story.luc.repair_host("h8")
    story.pass_time(5.0)
    for number in range(1, 9):
        story.boot(f"shop.a{number}", f"h{number}")
    story.pass_time(1.0)
    story.assert_exact()


@pytest.mark.parametrize(("hosts", "whole"), [(50, True), (112, True), (113, False)])
def test_the_oracle_gives_all_hosts_the_kind_of_view_that_gossip_gives(hosts, whole):
    nodes = Story(hosts, crowd=True, sites=1).luc.simulation.nodes
    assert {node.actor(NETWORKS)._whole for node in nodes.values()} == {whole}

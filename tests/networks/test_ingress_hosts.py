"""Hosts that only forward a published port talk to the hosts with VMs, and not to each other."""

import pytest
from network_stories import Story

from lucos.networks.messages import NETWORKS, PORTS, Entrance, TakePorts

SIZES = [8, pytest.param(140, marks=pytest.mark.slow)]


def publish(hosts):
    """Returns the story, and the messages between networks trackers in the first minute."""
    story, sent = Story(hosts, crowd=hosts > 128), []
    story.boot("shop.a1", "h1")
    story.boot("shop.a2", "h2")
    story.pass_time(60.0)

    def watch(_now_s, to, sender, message):
        if to != sender and to.endswith(NETWORKS) and sender.endswith(NETWORKS):
            sent.append(type(message).__name__)

    story.luc.simulation.observers.append(watch)
    ports = {443: Entrance("shop", 1, "10.1.0.0/24", 1450, (3, 4), 443)}
    for number, node in enumerate(story.luc.names):
        story.luc.simulation.transmit(node, PORTS, NETWORKS, TakePorts((number,), ports))
    story.pass_time(60.0)
    return story, sent


def assert_connected(story):
    places = {str(2 + int(vm[-1])): node for vm, (node,) in story.luc.fleet.running().items()}
    for node in story.luc.names:
        known = story.neighbours(node)
        assert {vm: known.get(vm, node) for vm in places} == places, node
        if node in places.values():
            assert {node, *known.values()} == {*story.luc.names}
    assert not story.luc.simulation.failures


@pytest.mark.parametrize("hosts", SIZES)
def test_the_cost_is_linear_and_traffic_follows_the_vms(hosts):
    story, sent = publish(hosts)
    assert len(sent) < 40 * hosts
    assert_connected(story)
    assert {*story.neighbours("h7").values()} == {"h1", "h2"}

    story.move("shop.a1", "h5")
    story.pass_time(1.0)
    assert_connected(story)

    network = story.luc.simulation.network
    network.hold_s = 0.0
    network.cut(["h6"], ["h7"])
    story.move("shop.a2", "h6")
    story.pass_time(1.0)
    assert "4" not in story.neighbours("h7")
    network.heal()
    story.pass_time(65.0)
    assert_connected(story)

    story.pass_time(250.0 if hosts > 128 else 10.0)
    assert {*story.neighbours("h1").values()} == {*story.neighbours("h7").values()} == {"h5", "h6"}
    story.move("shop.a1", "h1")
    story.pass_time(1.0)
    assert_connected(story)


@pytest.mark.slow
@pytest.mark.parametrize("hosts", [8, 140])
def test_agents_that_restart_find_each_other_again(hosts):
    story, _ = publish(hosts)
    for node in ("h7", "h1"):
        story.luc.simulation.nodes[node].crash()
        story.pass_time(5.0)
        story.move("shop.a2", "h4" if node == "h7" else "h3")
        story.luc.simulation.nodes[node].start()
        story.pass_time(15.0)
        assert_connected(story)

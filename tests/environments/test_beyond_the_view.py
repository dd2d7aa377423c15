"""In a cluster of more hosts than a host's view holds, VMs are found and changed wherever they are."""

from __future__ import annotations

from collections.abc import Iterator
from ipaddress import IPv4Network
from unittest.mock import patch

import pytest
from msgspec.structs import replace
from ve_stories import Story, environment

from lucos.actors import Message, node_of
from lucos.control.queries.listings import node_rows, vm_rows
from lucos.environments.messages import ENVIRONMENTS, ApplyVe, PlanVe, Survey, SurveyPart
from lucos.model import Constraint, Network, Publish, Restart, VmState
from lucos.overlay import MEMBERSHIP, Membership, MembershipSettings, successor_order
from lucos.resources.messages import TakeSnapshot
from lucos.resources.ownership import VMS

HOSTS = 150


class Crowd(Story):
    """Each host knows some 60 of the others."""

    def __init__(self) -> None:
        super().__init__(HOSTS, membership=MembershipSettings(view_max=64))

    def strangers(self, node: str) -> list[str]:
        """Those that a host does not know."""
        membership = self.luc.simulation.nodes[node].actor(MEMBERSHIP)
        assert isinstance(membership, Membership)
        return [name for name in self.luc.names if name not in membership.members]


@pytest.fixture(scope="module")
def crowd() -> Iterator[Crowd]:
    told = Crowd()
    yield told
    told.check()


def test_all_vms_and_hosts_are_listed(crowd: Crowd) -> None:
    far = crowd.strangers("h1")
    assert len(far) > HOSTS / 2
    for number in range(20):
        crowd.luc.boot(f"all.vm{number}", far[number], 10.0)
    crowd.pass_time(7.0)
    began_s = crowd.luc.simulation.now_s
    survey = crowd.survey("h1")
    assert crowd.luc.simulation.now_s - began_s < 1.0
    assert not survey.silent
    assert len(node_rows(survey, ())) == HOSTS
    assert {row.id: row.node for row in vm_rows(survey)} == {f"all.vm{n}": far[n] for n in range(20)}


@pytest.mark.slow
def test_a_ve_is_changed_on_hosts_that_the_asked_one_does_not_know(crowd: Crowd) -> None:
    crowd.started("shop", "web", "db")
    for vm in ("shop.web", "shop.db"):
        away = crowd.strangers("h1")[0 if vm == "shop.web" else -1]
        (moved,) = crowd.move(vm, away).outcomes
        assert (moved.ok, moved.node) == (True, away)
    for verb, state in (("pause", VmState.PAUSED), ("unpause", VmState.RUNNING)):
        assert {o.vm: o.state for o in crowd.manage(verb, "shop").outcomes} == {
            "shop.web": state,
            "shop.db": state,
        }
    assert all(o.ok for o in crowd.switch("suspend", "shop", at="h2").outcomes)
    assert crowd.where("shop.web") == ""
    assert all(o.ok for o in crowd.switch("resume", "shop", at="h3").outcomes)
    assert all(o.ok for o in crowd.manage("shutdown", "shop", at="h4").outcomes)
    assert crowd.is_stopped()
    assert (crowd.where("shop.web"), crowd.where("shop.db")) == ("", "")


def test_who_changes_a_leased_ve_asks_only_hosts_that_it_concerns(crowd: Crowd) -> None:
    ve = crowd.started("few", "a", "b", restart=Restart.ON_FAILURE)
    far = crowd.strangers("h6")
    for vm in ("few.a", "few.b"):
        assert crowd.move(vm, far.pop(), "h6").outcomes[0].ok
    crowd.pass_time(3.0)  # the hosts that they left say so
    asked: list[str] = []

    def watch(_now_s: float, to: str, _sender: str, message: Message) -> None:
        if isinstance(message, TakeSnapshot):
            asked.append(node_of(to))

    crowd.luc.simulation.observers.append(watch)
    assert all(outcome.ok for outcome in crowd.manage("pause", "few", "h6").outcomes)
    assert crowd.client.ask("h6", ENVIRONMENTS, lambda call: Survey(call, "few")).partial
    assert set(asked) == {crowd.luc.fleet.where(vm.id) for vm in ve.vms}
    assert all(outcome.ok for outcome in crowd.manage("unpause", "few", "h6").outcomes)
    crowd.luc.simulation.observers.remove(watch)
    larger = environment("few", "a", "b", "c", restart=Restart.ON_FAILURE)
    planned = crowd.client.ask("h6", ENVIRONMENTS, lambda call: PlanVe(call, larger))
    assert planned.proposal.added == ("few.c",)
    plan = planned.proposal.plan
    asked.clear()
    crowd.luc.simulation.observers.append(watch)
    applied = crowd.client.ask("h6", ENVIRONMENTS, lambda call: ApplyVe(call, larger, plan))
    crowd.luc.simulation.observers.remove(watch)
    assert [(outcome.vm, outcome.ok) for outcome in applied.outcomes] == [("few.c", True)]
    assert set(asked) == {crowd.luc.fleet.where(vm.id) for vm in larger.vms}


def test_a_rule_names_a_host_that_the_asked_one_does_not_know(crowd: Crowd) -> None:
    far = crowd.strangers("h5")[0]
    answer = crowd.run(
        environment("pinned", "vm", rules=(Constraint("fence", ("pinned.vm",), (far,)),)), "h5"
    )
    assert [outcome.node for outcome in answer.outcomes] == [far]


@pytest.mark.slow
def test_hosts_that_give_no_answer_are_named_and_hide_no_others(crowd: Crowd) -> None:
    """Those that had just died were to ask for others."""
    simulation = crowd.luc.simulation
    dead = crowd.luc.names[100:103]
    for name in dead:
        simulation.nodes[name].crash()
    began_s = simulation.now_s
    first = crowd.client.tell("h1", ENVIRONMENTS, lambda call: Survey(call, quick=True))
    whole = crowd.client.tell("h1", ENVIRONMENTS, Survey)
    assert HOSTS / 2 < len(crowd.client.wait(first, 0.75).snapshots) < HOSTS
    survey = crowd.client.wait(whole)
    assert simulation.now_s - began_s < 3.0
    assert sorted(survey.silent) == sorted(dead)
    assert len(survey.snapshots) == HOSTS - len(dead)
    for name in dead:
        simulation.nodes[name].start()
    crowd.pass_time(5.0)


def test_agents_of_an_older_release_answer_for_themselves(crowd: Crowd) -> None:
    """They do not know what it is to ask for others."""
    transmit = crowd.luc.simulation.transmit
    old = set(crowd.luc.names[20:50])

    def send(source: str, actor: str, to: str, message: Message) -> None:
        if not (isinstance(message, SurveyPart) and node_of(to) in old):
            transmit(source, actor, to, message)

    crowd.luc.simulation.transmit = send  # type: ignore[method-assign]
    survey = crowd.survey("h1")
    crowd.luc.simulation.transmit = transmit  # type: ignore[method-assign]
    assert len(survey.snapshots) == HOSTS


@pytest.mark.slow
def test_vms_reach_each_other_wherever_they_move(crowd: Crowd) -> None:
    ve = replace(environment("net", *(f"vm{n}" for n in range(6))), network=Network())
    assert not crowd.run(ve, "h7").error
    vms = {vm.id: vm.interface.mac for vm in crowd.records["ve/net"].vms if vm.interface}

    def all_reach_all() -> bool:
        where = {mac: crowd.where(vm) for vm, mac in vms.items()}
        segments = {host: crowd.luc.segments.get(host, ()) for host in where.values()}
        return all(
            {n.mac: n.host for segment in segments[host] for n in segment.neighbours}
            == {mac: other for mac, other in where.items() if other != host}
            for host in segments
        )

    crowd.until(all_reach_all, 5.0)
    for vm, far in zip([*vms][:3], crowd.strangers("h7"), strict=False):
        assert crowd.move(vm, far, "h8").outcomes[0].ok
        crowd.until(all_reach_all, 1.0)
    crowd.luc.simulation.nodes[crowd.where("net.vm0")].crash()
    crowd.luc.simulation.nodes[crowd.where("net.vm0")].start()
    crowd.pass_time(1.0)
    crowd.until(all_reach_all, 30.0)
    assert all(outcome.ok for outcome in crowd.manage("kill", "net", "h9").outcomes)


@pytest.mark.slow
def test_a_ve_that_publishes_gets_addresses_for_hosts_beyond_the_view(crowd: Crowd) -> None:
    door = replace(environment("door", "web"), network=Network(), publish=(Publish(443, ("door.web",), 443),))
    assert not crowd.run(door).error
    assert IPv4Network(crowd.records["ve/door"].network.subnet).num_addresses > 10_000
    assert not crowd.manage("remove", "door").error


def test_a_ve_publishes_no_port_in_the_range_of_another(crowd: Crowd) -> None:
    closed, open_ = (Network(subnet="172.20.0.0/24", uplink=uplink) for uplink in (False, True))
    first, second = (environment(name, "vm", restart=Restart.ON_FAILURE) for name in ("first", "second"))
    assert not crowd.run(replace(first, network=open_)).error
    assert not crowd.run(replace(second, network=closed)).error
    assert not crowd.manage("kill", "second").error
    door = (Publish(444, ("second.vm",), 443),)
    assert "first" in crowd.run(replace(second, network=closed, publish=door)).error
    assert not any(crowd.manage("remove", name).error for name in ("first", "second"))


@pytest.mark.slow
def test_a_host_of_a_ve_that_does_not_answer_makes_nobody_ask_all_hosts(crowd: Crowd) -> None:
    crowd.started("gap", "a", restart=Restart.ON_FAILURE)
    home = crowd.strangers("h1")[3]
    assert crowd.move("gap.a", home).outcomes[0].ok
    crowd.pass_time(3.0)
    crowd.luc.stop_agent(home)
    crowd.pass_time(1.0)
    survey = crowd.client.ask("h1", ENVIRONMENTS, lambda call: Survey(call, "gap"))
    assert (survey.partial, survey.away["gap.a"]) == (True, (home, "running"))
    crowd.luc.start_agent(home)
    crowd.pass_time(10.0)
    crowd.luc.simulation.nodes[home].crash()
    survey = crowd.client.ask("h1", ENVIRONMENTS, lambda call: Survey(call, "gap"))
    assert (survey.partial, survey.silent) == (True, (home,))
    crowd.luc.simulation.nodes[home].start()
    crowd.pass_time(10.0)


@pytest.mark.slow
def test_vms_of_a_lost_host_are_started_again_by_reconcilers_that_did_not_know_it(crowd: Crowd) -> None:
    vms = [vm.id for vm in crowd.started("kept", "a", "b", "c", restart=Restart.ON_FAILURE).vms]
    reconciler = successor_order(crowd.luc.names, "kept")[0]
    home = next(name for name in crowd.strangers(reconciler) if name not in map(crowd.where, vms))
    assert crowd.move("kept.a", home).outcomes[0].ok
    with patch.object(crowd.luc.registry, "answer", wraps=crowd.luc.registry.answer) as answer:
        crowd.luc.fleet.crash_host(home)
        crowd.until(lambda: crowd.where("kept.a") not in ("", home), 25.0)
    assert VMS.prefix not in {getattr(call.args[1], "prefix", "") for call in answer.call_args_list}
    assert all(crowd.where(vm) for vm in vms)


@pytest.mark.slow
def test_a_start_asks_only_hosts_in_view_and_finds_room_wherever_it_is(crowd: Crowd) -> None:
    near = {name for name in crowd.luc.names if name not in crowd.strangers("h10")}
    asked: set[str] = set()

    def watch(_now_s: float, to: str, _sender: str, message: Message) -> None:
        if isinstance(message, TakeSnapshot):
            asked.add(node_of(to))

    crowd.luc.simulation.observers.append(watch)
    crowd.started("near", "a", "b", at="h10", restart=Restart.ON_FAILURE)
    crowd.luc.simulation.observers.remove(watch)
    assert asked <= near
    free = next(node for node in crowd.strangers("h10") if not crowd.luc.fleet.host(node).domains)
    for number, node in enumerate(name for name in crowd.luc.names if name != free):
        crowd.luc.boot(f"full.vm{number}", node, 10.0, memory_mib=700)
    crowd.pass_time(5.0)
    crowd.started("far", "a", at="h10", memory_mib=600, restart=Restart.ON_FAILURE)
    assert crowd.where("far.a") == free

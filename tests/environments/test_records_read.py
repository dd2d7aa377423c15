"""What a host reads from the registry to start a VM or to regain its lease does not grow with the cluster."""

from collections import Counter
from contextlib import contextmanager
from unittest.mock import patch

import pytest
from msgspec.structs import replace
from ve_stories import Story, environment

from lucos.actors.ports import RegistryGet
from lucos.actors.simulated.registry import SimulatedRegistry, SimulatedRegistryHop
from lucos.environments.reconciler import RECONCILER
from lucos.environments.records.ves import VES
from lucos.model import Node, Platform, Resources, Restart, VeState
from lucos.registry.encoding import write
from lucos.resources import claim_index
from lucos.resources.claim_index import CLAIMED
from lucos.resources.cpu_models import PLATFORMS
from lucos.resources.ownership import HOSTS, VMS, Claim

PLATFORM = Platform(("EPYC",), "EPYC a1", "pc-i440fx-10.0", "kvm")


def store(story, key, value):
    registry = story.luc.registry
    version = registry.records[key].version if key in registry.records else 0
    assert registry.answer("h1", write(key, value, version)(0), story.luc.simulation.now_s).ok


def stored(story, table, name):
    return table.value(story.luc.registry.records[table.key(name)])


@contextmanager
def counting():
    """Counts the reads of each record. The reconciler's periodic listing of VEs is left out."""
    read, receive = Counter(), SimulatedRegistry.receive

    def counted(self, message, sender):
        answered = isinstance(message, SimulatedRegistryHop) and message.reply
        if answered and isinstance(message.request, RegistryGet) and not message.sender.endswith(RECONCILER):
            read.update(record.key for record in message.reply.records)
        receive(self, message, sender)

    with patch.object(SimulatedRegistry, "receive", counted):
        yield read


def restart_agent(story, node):
    story.luc.simulation.nodes[node].crash()
    story.luc.simulation.nodes[node].start()


def stop_and_start_agent(story, node):
    story.luc.stop_agent(node)
    story.pass_time(5.0)
    story.luc.start_agent(node)


def lose_lease(story, node):
    story.luc.registry.unavailable = True
    story.pass_time(15.0)
    story.luc.registry.unavailable = False
    story.until(lambda: "lease.regained" in story.kinds(node))


def start(story, _node):
    assert not story.switch("start", "shop").error


def run(story, _node):
    story.started("sho", "web", restart=Restart.ON_FAILURE)
    assert "shop exists already" in story.run(environment("sHop", "web")).error


def fail_over(story, node):
    story.luc.crash_host(node)


@pytest.mark.parametrize("event", [restart_agent, stop_and_start_agent, lose_lease, start, run, fail_over])
def test_no_record_of_another_ve_or_host_is_read(story, event):
    story.luc._host = replace(story.luc._host, platform=PLATFORM)
    for node in story.luc.names:
        restart_agent(story, node)
        # Keys that a read by prefix would find too.
        store(story, HOSTS.key(f"{node}-other"), b"")
        store(story, PLATFORMS.key(f"{node}-other"), Node(f"{node}-other", Resources(), platform=PLATFORM))
    store(story, VES.key("shop-other"), replace(environment("shop-other", "web"), state=VeState.STOPPED))
    store(story, VMS.key("shop-other.web"), Claim(("h1-other",), 1))
    story.pass_time(5.0)
    story.started("shop", "web", restart=Restart.ON_FAILURE)
    story.pass_time(5.0)
    if event is start:
        assert not story.manage("shutdown", "shop").error
    with counting() as read:
        event(story, story.where("shop.web"))
        story.pass_time(20.0)
    assert story.where("shop.web")
    assert read.keys() & {VMS.key("shop.web"), VES.key("shop")}
    assert [key for key in read if "other" in key] == []


@pytest.mark.parametrize("name", ["Shop", "s-1oP", "a" * 62 + "Z"])
def test_a_name_is_taken_in_any_letter_case(name):
    story = Story(nodes=1)
    story.started(name, "web")
    for other in (name.lower(), name.upper()):
        assert f"{name} exists already" in story.run(environment(other, "web")).error


def alone_with_a_vm():
    story = Story(nodes=1)
    story.started("shop", "web", restart=Restart.ON_FAILURE)
    story.pass_time(5.0)
    return story


def test_a_vm_that_vanished_while_the_agent_was_down_starts_again():
    story = alone_with_a_vm()
    story.started("mail", "web", restart=Restart.ON_FAILURE)
    story.luc.crash_host("h1")
    story.luc.repair_host("h1")
    story.pass_time(1.0)
    story.started("wiki", "web", restart=Restart.ON_FAILURE)  # keeps the lease alive
    story.until(lambda: story.where("shop.web") and story.where("mail.web"))


@pytest.mark.parametrize(
    ("key", "value"),
    [(CLAIMED.key("h1"), None), (HOSTS.key("h1"), b""), (CLAIMED.key("h1"), b"{")],
    ids=["upgrade", "an earlier release ran in between", "damage"],
)
def test_a_record_that_the_index_lacks_is_released_and_the_index_is_rebuilt(key, value):
    story = alone_with_a_vm()
    store(story, key, value)
    store(story, VMS.key("gone.web"), Claim(("h1",), 1))
    restart_agent(story, "h1")
    story.until(lambda: stored(story, VMS, "gone.web") == Claim((), 1, "lost"))
    assert stored(story, CLAIMED, "h1").host_version == story.luc.registry.records[HOSTS.key("h1")].version
    assert story.where("shop.web")


def test_the_index_forgets_vms_that_ended_long_ago(monkeypatch):
    monkeypatch.setattr(claim_index, "SPARE_ENTRIES", 1)
    monkeypatch.setattr(claim_index, "KEPT_S", 1.0)
    story = alone_with_a_vm()
    for number in range(12):
        story.started(f"job{number}", "web", restart=Restart.ON_FAILURE)
        assert not story.manage("remove", f"job{number}").error
        story.pass_time(2.0)
    vms = stored(story, CLAIMED, "h1").vms
    assert "shop.web" in vms
    assert len(vms) <= 6

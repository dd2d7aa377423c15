"""A migration target that has joined a VM's ownership record, and never gets the VM, does not block it."""

from __future__ import annotations

from functools import partial

import pytest
from msgspec.structs import replace

from lucos.actors.ports import RegistryPut, RegistryReply
from lucos.actors.simulated.registry import SimulatedRegistryStore
from lucos.model import Boot, Resources, Resume, Suspend
from lucos.resources.messages import HOST, Reserve
from lucos.resources.ownership import VMS

VM = "ve.db"


@pytest.fixture
def reserve(story):
    """Asks h2 to expect a VM of h1, as a source does just before its agent dies."""
    spec = replace(story.spec("db"), leased=True)
    assert story.order("h1", Boot(VM, "h1"), spec).ok
    story.pass_time(10.0)
    request = partial(Reserve, spec=spec, demand=Resources(), partition="", source="h1", lease_s=20.0)

    def send():
        story.client.tell("h2", HOST, request)
        await_owners(story, "h1", "h2")

    return send


def await_owners(story, *hosts):
    simulation, records = story.luc.simulation, story.luc.registry.records
    assert simulation.run(
        simulation.now_s + 60.0, stop=lambda: VMS.value(records[VMS.key(VM)]).nodes == hosts
    )


def test_the_source_drops_a_target_that_lost_power(story, reserve):
    reserve()
    story.luc.crash_host("h2")
    assert story.order("h1", Suspend(VM, "h1")).ok
    assert "may still run" in story.order("h1", Resume(VM, "h1")).error
    await_owners(story, "h1")
    assert story.order("h1", Resume(VM, "h1")).ok


def test_an_empty_target_leaves_after_a_slow_write(story, reserve, monkeypatch):
    monkeypatch.setattr(SimulatedRegistryStore, "round_trip_s", lambda *_: 1.0)
    reserve()
    await_owners(story, "h1")


def test_a_busy_target_leaves_after_a_write_whose_reply_was_lost(story, reserve, monkeypatch):
    """The target's lease would else block the VM's failover for good."""
    assert story.order("h2", Boot("ve.web", "h2"), replace(story.spec("web"), leased=True)).ok
    story.pass_time(10.0)

    def lossy(store, node, request, now_s, answer=SimulatedRegistryStore.answer):
        reply = answer(store, node, request, now_s)
        is_lost = isinstance(request, RegistryPut) and request.key == VMS.key(VM)
        return RegistryReply(request.call_id, False, error="request timed out") if is_lost else reply

    monkeypatch.setattr(SimulatedRegistryStore, "answer", lossy)
    reserve()
    monkeypatch.undo()
    await_owners(story, "h1")

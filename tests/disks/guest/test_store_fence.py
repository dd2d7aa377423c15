"""The volume's record cannot replace the store's keys: each history loses data if its key is ignored."""

from __future__ import annotations

from contextlib import nullcontext, suppress

import pytest
from test_endings import FIRST, SECOND, THIRD, VM, ended, first_byte
from test_guests import blobs as blobs
from test_guests import hosts as hosts

from lucos.api import requests
from lucos.common.errors import Refused
from lucos.disks.guest.attachment import Attach
from lucos.disks.guest.generations import Generations
from lucos.hypervisors.simulated.disks import Disks
from lucos.simulator.invariants.cluster import InvariantViolated
from support.mutation import mutate
from support.storage.volume_story import Story

pytestmark = pytest.mark.parametrize("ignored", [False, True])


def test_lives_stops_an_upload_that_was_ordered_before_a_failover(hosts, blobs, monkeypatch, ignored):
    if ignored:
        monkeypatch.setattr(Generations, "claim", lambda *_, **__: None)
    h1, h2 = hosts
    ended(h1, FIRST, 2)
    ended(h2, SECOND, 3, again=True, force=True)
    h2.end(SECOND)
    h1.store(FIRST, VM)
    assert first_byte(blobs, VM) == (2 if ignored else 3)


def test_ended_stops_a_start_from_an_outdated_image(hosts, blobs, monkeypatch, ignored):
    if ignored:
        monkeypatch.setattr(Generations, "is_open", Generations.has_journal)
    h1, h2 = hosts
    ended(h1, FIRST, 2)
    h1.end(FIRST)
    ended(h1, SECOND, 3, again=True)
    with suppress(Refused):
        h2.disks.attach(Attach(THIRD, "base", VM, again=True))
    h1.store(SECOND, VM)
    assert first_byte(blobs, VM) == (2 if ignored else 3)


def test_a_recovered_record_orders_such_a_start(monkeypatch, ignored):
    if ignored:
        mutate(monkeypatch, Disks._plan, "store.is_open(volume)", "False")
    story = Story()
    story.do(requests.Stop("a", store=True))
    story.pass_time(5.0)
    records = dict(story._values)
    story.do(requests.Start("a"))
    story.write()
    story.luc.crash_host(story.home)
    story.out.add(story.home)
    story.invariants.records_lost = True
    story.luc.registry.recover(records)
    story.pass_time(60.0)
    with pytest.raises(InvariantViolated, match="lacks the writes") if ignored else nullcontext():
        assert not story.type("start", requests.Start("a")).ok

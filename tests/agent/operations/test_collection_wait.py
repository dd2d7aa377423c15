"""`luc image gc` meets another garbage collection."""

import msgspec
import pytest

from lucos.agent.operations import images
from lucos.api import answers, requests
from lucos.common.errors import Refused
from lucos.control.queries.collections import recorded_collection
from lucos.images.blobs.intents import Intent
from lucos.images.stores.registry import IMAGE_RECORDS
from lucos.simulator import SimulatedCluster
from lucos.simulator.agent import SimulatedAgent


def collect_beside(host, monkeypatch, *, begins_first):
    """The other collection ends once the command says that it waits. Returns what it said."""
    cluster, said = SimulatedCluster.small(1, 2), []
    cluster.settle()
    agent = SimulatedAgent(cluster, "h1")

    async def record(*, done):
        stored = msgspec.json.encode({"by": Intent.own(host), "done": done})
        old = await IMAGE_RECORDS.record(agent, "collections/00000001/")
        assert await IMAGE_RECORDS.put(
            agent, "collections/00000001/", msgspec.Raw(stored), old.version if old else 0
        )

    async def worker(*_):
        if not (await recorded_collection(agent)).key:
            await record(done=False)
        if (await recorded_collection(agent)).host:
            raise Refused(f"{host} is collecting")
        return answers.ImageCollection(0, 0, (), False)

    async def progress(_context, _subject, text):
        said.append(text)
        await record(done=True)

    async def story():
        if begins_first:
            await record(done=False)
        await agent.call(requests.CollectImages())

    monkeypatch.setattr(images, "in_worker", worker)
    monkeypatch.setattr(images.Context, "progress", progress)
    monkeypatch.setattr("lucos.control.outdated_hosts.hold", lambda *_: None)
    agent.run(story())
    return said


@pytest.mark.parametrize("begins_first", [True, False])
def test_it_waits_for_a_host_that_is_up(monkeypatch, begins_first):
    said = collect_beside("h2", monkeypatch, begins_first=begins_first)
    assert said == ["waiting for the garbage collection on h2"]


def test_it_does_not_wait_for_an_absent_host(monkeypatch):
    with pytest.raises(Refused, match="h9 is collecting"):
        collect_beside("h9", monkeypatch, begins_first=True)

"""Typed calls between the agents of a simulated cluster."""

import asyncio
from functools import partial

import msgspec
import pytest

import lucos.agent.daemon  # noqa: F401  (it imports all requests)
from lucos.actors import Answer, Ask, Fallible, decode_frame
from lucos.common.errors import Refused
from lucos.control import calls
from lucos.control.calls import NoAnswer, call, call_each, sending_as, serve, try_call
from lucos.simulator.agent import SimulatedAgent
from lucos.simulator.cluster import SimulatedCluster


class TakeNap(Ask["NapTaken"], frozen=True):
    for_s: float = 1.0


class NapTaken(Fallible, frozen=True):
    host: str = ""


def run(story, keepalives_s=None):
    """h1 and h2 answer, h3 refuses, and h4 has no such port."""

    async def nap(host, request, _sender):
        if host == "h3":
            raise Refused("h3 is awake", hint="ask h2")
        await asyncio.sleep(request.for_s)
        return NapTaken(request.call_id, host)

    cluster = SimulatedCluster.small(1, 4)
    agents = [SimulatedAgent(cluster, host) for host in ("h1", "h2", "h3")]
    for agent in agents:
        agent.runtime.share_loop(agents[0].runtime)
        handlers = {TakeNap: partial(nap, agent.node)}
        receive = serve(sending_as(agent, "naps"), handlers, keepalives_s=keepalives_s or {})
        agent.runtime.register_port("naps", receive)
    return agents[0].run(story(agents[0]))


def test_a_call_returns_the_reply_or_raises_its_error():
    async def story(h1):
        assert (await call(h1, "h2/naps", TakeNap, 5.0)).host == "h2"
        with pytest.raises(Refused, match="h3 is awake") as refusal:
            await call(h1, "h3/naps", TakeNap, 5.0)
        assert refusal.value.hint == "ask h2"
        with pytest.raises(NoAnswer):
            await call(h1, "h4/naps", TakeNap, 5.0)

    run(story)


@pytest.mark.parametrize("at_once", [1, calls.AT_ONCE])
def test_replies_are_in_the_order_of_the_hosts_without_the_silent(monkeypatch, at_once):
    monkeypatch.setattr(calls, "AT_ONCE", at_once)
    replies = run(lambda h1: call_each(h1, ["h4", "h2", "h3", "h1"], "naps", TakeNap, 5.0))
    assert [reply.host or reply.error for reply in replies.values()] == ["h2", "h3 is awake", "h1"]


def test_keepalives_let_a_call_outlast_its_timeout():
    story = partial(try_call, to="h2/naps", question=partial(TakeNap, for_s=20.0), timeout_s=5.0)
    assert run(story) is None
    assert run(story, {TakeNap: 2.0}).host == "h2"


def test_an_error_of_the_previous_release_needs_no_kind():
    frame = msgspec.msgpack.encode((1, "", "", {"type": "HostPools", "call_id": 1, "error": "full"}))
    assert decode_frame(frame)[2].as_error().message == "full"


def test_every_request_names_a_reply_that_exists():
    assert all(issubclass(request.reply_type(), Answer) for request in Ask.__subclasses__())

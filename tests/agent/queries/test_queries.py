"""Questions to all hosts, and what people read when somebody could not do as asked."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from pathlib import Path

import pytest

from lucos.actors import Message
from lucos.actors.ports import REGISTRY, RegistryReply
from lucos.common.errors import LucError, Unreachable, from_wire
from lucos.control.calls import explained
from lucos.control.config import AgentConfig, Identity, RegistryConfig
from lucos.control.event_log import Events
from lucos.control.queries.event_history import past_events
from lucos.control.queries.trackers import all_hosts, member_of
from lucos.model import Event
from lucos.overlay import Member, Status
from lucos.overlay.messages import MEMBERSHIP, LookedUp, Lookup
from lucos.simulator import SimulatedCluster
from lucos.simulator.agent import SimulatedAgent


def told(folder: Path, kind: str, error: str) -> LucError:
    config = AgentConfig(
        agent=Identity("h1", "127.0.0.1"), registry=RegistryConfig(path=str(folder / "registry.db"))
    )
    agent = SimulatedAgent(SimulatedCluster.small(1, 1), "h1", config=config)
    return asyncio.run(explained(agent, from_wire(kind, error)))


def test_trouble_with_the_registry_names_the_way_out(tmp_path: Path) -> None:
    error = told(tmp_path, "RegistryFailed", "shop: done on its hosts, but registry: no answer")
    assert (error.kind, error.exit_code) == ("Unreachable", 4)
    assert error.message == "shop: done on its hosts, but registry: no answer"
    assert error.hint == "luc doctor says what to do"


def test_other_trouble_is_told_as_it_is_whatever_it_speaks_of(tmp_path: Path) -> None:
    error = told(tmp_path, "Refused", "there is no room for a VM called registry: it is too large")
    assert (error.kind, error.hint) == ("Refused", "")


class Part:
    """The agent of h1 in a LUC of h1 to h6, of which it knows h1, h2 and that h3 is dead; h5 is silent."""

    node = "h1"
    whole = False

    def __init__(self) -> None:
        self.runtime = self
        self.roster = self
        self.others_answer = True

    def present(self) -> list[str]:
        return ["h1", "h2"]

    def members(self) -> list[Member]:
        dead = Member("h3", "192.0.2.3", 0, 0, status=Status.DEAD)
        return [*(Member(name, "192.0.2.1", 0, 0) for name in self.present()), dead]

    async def addresses(self) -> dict[str, str]:
        if not self.others_answer:
            raise Unreachable("registry: no answer")
        return {f"h{number}": f"192.0.2.{number}" for number in range(1, 7)}

    async def ask(self, to: str, question: Callable[[int], Message], _timeout_s: float) -> Message:
        if to == REGISTRY:
            return RegistryReply(1, True)
        if to == MEMBERSHIP:
            lookup = question(1)
            assert isinstance(lookup, Lookup)
            # The owner of a name is the host itself, or who follows it on the ring.
            holder = "h4" if lookup.key == "h4" else "h6"
            return LookedUp(1, (Member(holder, "192.0.2.9", 0, 0),) if self.others_answer else (), 1)
        host = to.partition("/")[0]
        if host == "h5":
            raise Unreachable("h5 did not answer")
        times_s = (float(host[1:]), 10.0 + float(host[1:]))
        return Events(1, tuple(Event(time_s, host, "vm.boot", "shop.web", "") for time_s in times_s))


def test_events_come_from_hosts_that_this_one_does_not_know() -> None:
    async def ask() -> None:
        agent = Part()
        hosts, unknown = await all_hosts(agent)  # type: ignore[arg-type]
        assert (hosts, unknown) == (["h1", "h2", "h4", "h5", "h6"], [])
        past, silent = await past_events(agent, hosts, 0.0, 5)  # type: ignore[arg-type]
        assert [event.time_s for event in past] == [6.0, 11.0, 12.0, 14.0, 16.0], "the last five of all"
        assert silent == ["h5"]

    asyncio.run(ask())


def test_without_the_registry_it_is_said_whose_events_are_missing() -> None:
    agent = Part()
    agent.others_answer = False
    hosts, unknown = asyncio.run(all_hosts(agent))  # type: ignore[arg-type]
    assert hosts == ["h1", "h2"]
    assert unknown == ["the hosts that h1 does not know, as the registry is unreachable"]


def test_whether_a_host_runs_that_this_one_does_not_know() -> None:
    """So that `luc host rm` leaves one alone that runs."""

    def find(host: str) -> Member | None:
        return asyncio.run(member_of(agent, host))  # type: ignore[arg-type]

    agent = Part()
    assert (found := find("h3"))
    assert found.status is Status.DEAD
    assert (found := find("h4"))
    assert found.present
    assert find("h5") is None
    agent.others_answer = False
    with pytest.raises(Unreachable, match="unknown whether h4 runs"):
        find("h4")

"""Connects an agent's coroutines to simulated actors, on an asyncio loop in virtual time."""

from __future__ import annotations

import asyncio
import selectors
from collections.abc import Callable
from itertools import count
from random import Random
from typing import Any, TypeVar

from lucos.actors import Actor, Message, UnderWay, World, address
from lucos.actors.simulated import Simulation
from lucos.common.clock import VirtualLoop, unix_s
from lucos.common.errors import Unreachable
from lucos.model import Detail, Event
from lucos.model.events import EventKind
from lucos.simulator.adapters import SimulatedActorStore

EPOCH_S = 1_800_000_000.0
"""The Unix time at which every simulation starts."""
_SLICE_S = 10.0
_DIRECT_CALLER = "direct-caller"
T = TypeVar("T")


class _Selector(selectors.SelectSelector):
    """Runs the simulation where a real loop would sleep, until the time is over or an answer has come."""

    def __init__(self, simulation: Simulation) -> None:
        super().__init__()
        self.simulation = simulation
        self.answered = False

    def select(self, timeout: float | None = None) -> list[Any]:
        if timeout != 0:
            self.answered = False
            until_s = self.simulation.now_s + min(timeout or _SLICE_S, _SLICE_S)
            self.simulation.run(until_s, stop=lambda: self.answered)
        return []

    def close(self) -> None:
        """Stay open for the loop of the next `run`."""


class _Loop(VirtualLoop):
    epoch_s = EPOCH_S

    def __init__(self, selector: _Selector) -> None:
        super().__init__(selector)
        self._simulation = selector.simulation
        self.random = Random(f"{self._simulation.seed}/agents/{self.time()}")

    def time(self) -> float:
        return self._simulation.now_s

    def run_in_executor(self, _executor: Any, work: Callable[..., T], *arguments: Any) -> asyncio.Future[T]:  # type: ignore[override]
        """At once: virtual time would run away from a thread."""
        done = self.create_future()
        done.set_result(work(*arguments))
        return done


class _Receiver(Actor):
    def __init__(self, world: World, received: Callable[[Message, str], None]) -> None:
        super().__init__(world)
        self._received = received

    def receive(self, message: Message, sender: str) -> None:
        self._received(message, sender)


class SimulatedRuntime:
    """The runtime of one run of an agent.

    `direct_ports` are called without the simulated network, so they do not change a seeded run.
    A key is a port's address, or its name for that port of every host.
    """

    def __init__(self, simulation: Simulation, node: str, on_event: Callable[[Event], None]) -> None:
        self.simulation, self._on_event = simulation, on_event
        durable = simulation.nodes[node].durable
        self.store = SimulatedActorStore(durable.get, durable.__setitem__)
        self.direct_ports: dict[str, Callable[[Message, str], None]] = {}
        self._selector = _Selector(simulation)
        self._calls = count(1)
        self._waiting: dict[int, asyncio.Future[Message]] = {}
        self._heard_s: dict[int, float] = {}
        self.attach(node)

    def attach(self, node: str) -> None:
        self.node, self._host = node, self.simulation.nodes[node]
        self._generation = self._host.generation
        self._actor = f"api-{self.simulation.events_processed}"
        self._host.spawn(self._actor, lambda world: _Receiver(world, self._received))

    @property
    def alive(self) -> bool:
        return self._host.up and self._host.generation == self._generation

    @property
    def loop(self) -> asyncio.AbstractEventLoop:
        return asyncio.get_running_loop()

    def runner(self) -> asyncio.Runner:
        return asyncio.Runner(loop_factory=lambda: _Loop(self._selector))

    def share_loop(self, other: SimulatedRuntime) -> None:
        """Work inside the loop of `other`."""
        self._selector = other._selector

    def interrupt(self) -> None:
        """Let the loop run before the next simulated event."""
        self._selector.answered = True

    def register_port(self, name: str, handler: Callable[[Message, str], None]) -> None:
        def received(message: Message, sender: str) -> None:
            handler(message, sender)
            self.interrupt()

        self._host.spawn(name, lambda world: _Receiver(world, received))

    def emit(self, kind: EventKind, subject: str, text: str, data: dict[str, Detail]) -> None:
        self._on_event(Event(unix_s(), self.node, kind, subject, text, data))

    def deliver(self, to: str, message: Message, sender: str) -> None:
        if to == _DIRECT_CALLER:
            self._received(message)
        elif port := self.direct_ports.get(to):
            port(message, sender)
        else:
            self.simulation.transmit(self.node, sender, to, message)

    async def ask(self, to: str, question: Callable[[int], Message], timeout_s: float) -> Message:
        call = next(self._calls)
        answer = self._waiting[call] = asyncio.Future[Message]()
        self._heard_s[call] = self.simulation.now_s
        try:
            if port := self._direct_port(to):
                port(question(call), _DIRECT_CALLER)
                return await answer
            self._check_alive()
            self.simulation.transmit(self.node, self._actor, to, question(call))
            while (left_s := self._heard_s[call] + timeout_s - self.simulation.now_s) > 1e-6:
                if (await asyncio.wait([answer], timeout=min(_SLICE_S, left_s)))[0]:
                    return answer.result()
                self._check_alive()
            raise Unreachable(f"{to} did not answer within {timeout_s:g} s")
        finally:
            del self._waiting[call], self._heard_s[call]

    def _direct_port(self, to: str) -> Callable[[Message, str], None] | None:
        node, _, name = to.rpartition("/")
        return self.direct_ports.get(address(node or self.node, name)) or self.direct_ports.get(name)

    def _received(self, message: Message, _sender: str = "") -> None:
        call = getattr(message, "call_id", 0)
        if (answer := self._waiting.get(call)) is None or answer.done():
            return
        if isinstance(message, UnderWay):
            self._heard_s[call] = self.simulation.now_s
        else:
            answer.set_result(message)
            self.interrupt()

    def _check_alive(self) -> None:
        if (failures := self.simulation.failures) or not self.alive:
            raise Unreachable(f"the simulated agent has ended: {failures or self.node}")

"""The Clock port (`World.now_s`, `World.after`), the same scenario on the real and on the simulated world."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Sequence
from pathlib import Path

import pytest

from lucos.actors import Actor, Message, World
from lucos.actors.real import RealRuntime
from lucos.actors.simulated import SimulatedNode, Simulation
from support.waiting import until

DELAYS_S = {"now": 0.0, "soon": 0.05, "never": 0.1, "late": 0.2, "end": 0.1}
# In real time, a stall between two settings can change any other order.
IN_DUE_ORDER = ("now", "soon", "never", "late")


class Ring(Message, frozen=True):
    name: str


Rang = dict[str, list[float]]
"""For each timer, how long after its setting it rang."""


class Clockwork(Actor):
    """Fails at `late`. Its next instance sets `end`, which is due after all timers that must not ring."""

    def __init__(self, world: World, rang: Rang, order: Sequence[str] = IN_DUE_ORDER) -> None:
        super().__init__(world)
        self._rang, self._set_s = rang, world.now_s()
        names = ("end",) if rang else order
        self._timers = {name: world.after(DELAYS_S[name], Ring(name)) for name in names}

    def receive(self, message: Message, sender: str) -> None:
        assert isinstance(message, Ring)
        assert sender == f"{self.world.node}/{self.world.name}"
        self._rang.setdefault(message.name, []).append(self.world.now_s() - self._set_s)
        if message.name == "now":
            self._timers["never"].cancel()
        if message.name == "late":
            self.world.after(0.05, Ring("lost"))
            raise RuntimeError("a new instance takes over; the timer of this one is lost")


def in_simulation(rang: Rang, _: Path) -> None:
    def boot(node: SimulatedNode) -> None:
        node.spawn("clockwork", lambda world: Clockwork(world, rang, IN_DUE_ORDER[::-1]))

    simulation = Simulation(1)
    simulation.add_node("a", boot).start()
    simulation.run(0.5)
    assert rang == {name: [pytest.approx(DELAYS_S[name], abs=1e-3)] for name in rang}


class _Nowhere:
    def send(self, to: str, sender: str, message: Message) -> None:
        raise AssertionError(f"nothing should leave the node, not {message} to {to}")


def in_reality(rang: Rang, tmp_path: Path) -> None:
    async def main() -> None:
        runtime = RealRuntime(
            "a",
            state_dir=tmp_path,
            transport=_Nowhere(),
            datagrams=_Nowhere(),
            on_event=lambda _: None,
            on_fatal=lambda _, __: None,
            log=logging.getLogger("test"),
        )
        runtime.spawn("clockwork", lambda world: Clockwork(world, rang))
        await until(lambda: "end" in rang, "the last timer")
        runtime.close()

    asyncio.run(main())


@pytest.mark.parametrize("play", [in_simulation, in_reality])
def test_timers_ring_in_order_once_never_early_and_not_when_cancelled_or_orphaned(
    play: Callable[[Rang, Path], None], tmp_path: Path
) -> None:
    rang: Rang = {}
    play(rang, tmp_path)
    assert [*rang] == ["now", "soon", "late", "end"]
    for name, (after_s,) in rang.items():
        assert after_s >= DELAYS_S[name] - 1e-3

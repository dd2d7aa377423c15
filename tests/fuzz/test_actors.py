"""A member that sends other hosts' actors whatever fits the types: they answer, refuse or ignore it."""

from __future__ import annotations

from functools import partial
from random import Random

from anything import any_of
from seeded import seeded

import lucos.agent.daemon  # noqa: F401  defines every type of message
from lucos.actors import Reminder, WireError, decode_frame, encode_frame
from lucos.actors.message import _types
from lucos.simulator import SimulatedCluster

ACTORS = ("membership", "networks", "host", "scheduler", "environments", "guardian")
MESSAGES = [
    _types[name]
    for name in sorted(_types)
    if _types[name].__module__.startswith("lucos.") and not issubclass(_types[name], Reminder)
]


@partial(seeded, quick_cases=4)
def test_no_message_of_another_host_breaks_an_actor(random: Random) -> None:
    luc = SimulatedCluster.small(1, 3)
    luc.settle()
    luc.boot("shop.web1", "h1", 20.0)
    for _ in range(200):
        message = any_of(random, random.choice(MESSAGES))
        try:
            _, sender, message = decode_frame(encode_frame("h1/x", f"h2/{random.choice(ACTORS)}", message))
        except WireError:
            continue
        luc.simulation.nodes["h1"].deliver(random.choice(ACTORS), sender, message)
        luc.simulation.run(luc.simulation.now_s + 0.05)
        assert luc.simulation.failures == [], message

"""Records the loads of this host and its VMs, and keeps them over a restart."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

import msgspec

from lucos.actors import Message, address
from lucos.agent.context import AgentContext
from lucos.common.errors import Unreachable
from lucos.monitoring.overview.history import SPANS, History
from lucos.monitoring.overview.messages import LOADS, AskLoads, Loads
from lucos.resources.host.snapshots import AskLastSample, LastSample
from lucos.resources.messages import HOST

SAMPLE_S, SAVE_S, LAST_SAVE_S = 5.0, 600.0, 2.0


class Recorder:
    """Samples the load, and serves its history on the port `loads`."""

    def __init__(self, agent: AgentContext, file: Path) -> None:
        self._agent, self._file = agent, file
        self._history = History()

    def receive(self, message: Message, sender: str) -> None:
        if isinstance(message, AskLoads):
            steps = self._history.read(message.vm, message.span, message.until_s)
            self._agent.runtime.deliver(sender, Loads(message.call_id, steps), LOADS)

    async def record(self, wanted: Callable[[], bool]) -> None:
        with suppress(OSError, ValueError):
            saved = await asyncio.to_thread(self._file.read_bytes)
            self._history = History(msgspec.msgpack.decode(saved, type=dict[str, bytearray]))
        saved_s = time.monotonic()
        try:
            while True:
                if wanted():
                    sample = await sample_of(self._agent, self._agent.node)
                    if sample and sample.age_s < SPANS["hour"].step_s:
                        self._history.add_sample(time.time(), sample)
                    if time.monotonic() > saved_s + SAVE_S:
                        await asyncio.to_thread(self._save)
                        saved_s = time.monotonic()
                await asyncio.sleep(SAMPLE_S)
        finally:
            await asyncio.wait_for(asyncio.to_thread(self._save), LAST_SAVE_S)

    def _save(self) -> None:
        fresh = self._file.with_suffix(".new")
        with suppress(OSError):  # a full drive is reported as a host condition
            try:
                fresh.write_bytes(msgspec.msgpack.encode(self._history.rings))
                fresh.replace(self._file)
            finally:
                fresh.unlink(missing_ok=True)


async def sample_of(agent: AgentContext, node: str) -> LastSample | None:
    try:
        sample = await agent.runtime.ask(address(node, HOST), AskLastSample, SAMPLE_S)
    except Unreachable:
        return None
    assert isinstance(sample, LastSample)
    return sample

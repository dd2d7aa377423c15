"""Records the loads of this host and its VMs, and keeps them over a restart."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

import msgspec

from lucos.actors import address
from lucos.common.atomic_files import write_atomically
from lucos.common.clock import now_s, unix_s
from lucos.control.agent import AgentContext
from lucos.control.calls import try_call
from lucos.control.controller import Controller
from lucos.monitoring.overview.history import SPANS, History
from lucos.monitoring.overview.messages import LOADS, AskLoads, Loads
from lucos.resources.host.snapshots import AskLastSample, LastSample
from lucos.resources.messages import HOST

SAMPLE_S, SAVE_S, LAST_SAVE_S = 5.0, 600.0, 2.0


class Recorder(Controller):
    """Samples the load, and serves its history on the port `loads`. VMs are recorded only while `wanted`."""

    name = "load-history"
    period_s = initial_delay_s = SAMPLE_S

    def __init__(self, agent: AgentContext, file: Path, wanted: Callable[[], bool]) -> None:
        super().__init__()
        self._agent, self._file, self._wanted = agent, file, wanted
        self._history = History()
        self._saved_s: float | None = None  # None until the file is loaded

    def start(self) -> None:
        super().start()
        self.listen(self._agent, LOADS, {AskLoads: self._answer})

    async def close(self) -> None:
        await super().close()
        if self._saved_s is not None:
            with suppress(TimeoutError):
                await asyncio.wait_for(asyncio.to_thread(self._save), LAST_SAVE_S)

    def _answer(self, request: AskLoads, _sender: str) -> Loads:
        return Loads(request.call_id, self._history.read(request.vm, request.span, request.until_s))

    async def step(self) -> None:
        if self._saved_s is None:
            with suppress(OSError, ValueError):
                saved = await asyncio.to_thread(self._file.read_bytes)
                self._history = History(msgspec.msgpack.decode(saved, type=dict[str, bytearray]))
            self._saved_s = now_s()
        sample = await sample_of(self._agent, self._agent.node)
        if sample and sample.age_s < SPANS["hour"].step_s:
            self._history.add_sample(unix_s(), sample, vms=self._wanted())
        if now_s() > self._saved_s + SAVE_S:
            await asyncio.to_thread(self._save)
            self._saved_s = now_s()

    def _save(self) -> None:
        with suppress(OSError):  # a full drive is reported as a host condition
            write_atomically(
                self._file,
                msgspec.msgpack.encode(self._history.rings),
                temporary_name=f"{self._file.stem}.new",
            )


async def sample_of(agent: AgentContext, node: str) -> LastSample | None:
    return await try_call(agent, address(node, HOST), AskLastSample, SAMPLE_S)

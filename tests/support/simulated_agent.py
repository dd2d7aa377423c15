"""An agent whose trackers and hosts are simulated, behind the real API on a real socket."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable
from pathlib import Path
from typing import Any

from lucos.actors import Message
from lucos.agent.api_server import Api
from lucos.common.errors import UnknownObject, Unreachable
from lucos.control.config import AgentConfig
from lucos.resources.schedulers.strategies import SchedulerSettings
from lucos.simulator import SimulatedCluster, agent
from lucos.simulator.agent import config_of
from lucos.simulator.runtime import SimulatedRuntime
from support.asking import Client


class SteppedRuntime(SimulatedRuntime):
    """For a real event loop: each call runs the simulation until its answer has come."""

    client: Client

    async def ask(self, to: str, question: Callable[[int], Message], timeout_s: float) -> Any:
        if self._direct_port(to):
            return await super().ask(to, question, timeout_s)
        try:
            return self.client.ask(self.node, to, question, timeout_s)
        except AssertionError as error:  # as from the real runtime
            raise Unreachable(str(error)) from None


class SimulatedAgent(agent.SimulatedAgent):
    """The agent of `h1` in a simulated LUC, whose time passes only while somebody asks, or by `pass_time`."""

    runtime_class = SteppedRuntime

    def __init__(
        self,
        socket: Path,
        scheduler: SchedulerSettings,
        nodes: int = 2,
        beside: SimulatedAgent | None = None,
        luc: SimulatedCluster | None = None,
    ) -> None:
        """`beside` another, this is the agent of `h2` in that one's cluster. Close it first.

        With `luc`, it is the agent of that one's first host.
        """
        self._thread: threading.Thread | None = None
        if beside:
            super().__init__(beside.luc, "h2")
            self._client, self._loop = beside._client, beside._loop
        else:
            if luc is None:
                luc = SimulatedCluster.small(1, nodes, scheduler=scheduler)
                luc.settle()
            super().__init__(luc, luc.names[0], config=self.configure(config_of(luc, luc.names[0])))
            self._client, self._loop = Client(self.luc), asyncio.new_event_loop()
            self._thread = threading.Thread(target=self._loop.run_forever)
            self._thread.start()
        self.runtime.client = self._client
        self.runtime.ask = lambda *args, **options: self.ask(*args, **options)
        self._api = Api(self, socket)
        self._in_loop(self._api.start())

    def configure(self, config: AgentConfig) -> AgentConfig:
        return config

    def close(self) -> None:
        self._in_loop(self._api.close())
        if self._thread:
            self._loop.call_soon_threadsafe(self._loop.stop)
            self._thread.join(10)
            self._loop.close()

    def _in_loop(self, work: Any) -> None:
        asyncio.run_coroutine_threadsafe(work, self._loop).result(600)

    def pass_time(self, seconds: float) -> None:
        simulation = self.luc.simulation
        simulation.run(simulation.now_s + seconds)

    # --- what operations ask ------------------------------------------------------------------------

    async def ask(self, to: str, question: Callable[[int], Message], timeout_s: float) -> Any:
        """All calls of the runtime pass here, so that a test can intercept them."""
        return await SteppedRuntime.ask(self.runtime, to, question, timeout_s)

    async def check_image(self, name: str) -> dict[str, str]:
        if "@" in name:
            self.luc.fleet.checkpoints.check(name)
        elif name not in ("mini", "iso"):
            raise UnknownObject(f"there is no image {name}")
        return {"cd": "yes"} if name == "iso" else {"memory_min_mib": "80"}

"""The agents of a simulated cluster on one event loop, each with its journal and its backup schedules."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

from msgspec.structs import replace

from lucos.actors import Message, address, node_of
from lucos.agent import catalog
from lucos.api import requests
from lucos.backups.control.messages import BACKUPS
from lucos.control.context import Caller, Context, drop_event
from lucos.control.event_log import EVENTS, EventsPushed
from lucos.control.journal import JOURNAL, Run
from lucos.control.queries.description import AskDrives
from lucos.model import Event
from lucos.model.events import PROGRESS_KINDS
from lucos.simulator.agent import SimulatedAgent
from lucos.simulator.cluster import SimulatedCluster
from lucos.simulator.runtime import SimulatedRuntime
from lucos.simulator.served.agent import add_host_ports
from lucos.simulator.sleep.power import LiveAgent


class _Runtime(SimulatedRuntime):
    async def ask(self, to: str, question: Callable[[int], Message], timeout_s: float) -> Message:
        # The recorded seeds depend on the time that this call takes without an answer.
        if isinstance(question(0), AskDrives):
            to = address(node_of(to), "nobody")
        return await super().ask(to, question, timeout_s)


class Agent(LiveAgent):
    runtime_class = _Runtime

    async def submit(self, request: requests.Request[Any], on_id: Callable[[str], None]) -> Any:
        """As a client of the socket does. Cancelling this is that client's Ctrl-C."""
        entry = catalog.TABLE[type(request)]
        if not entry.recorded:
            return await self.call(request)

        async def work(run: Run) -> Any:
            context = Context(self, Caller.local(0), drop_event, run.row.id, cancellation=run.cancellation)
            return await catalog.answer(context, request)

        run = await self.journal.start(
            "root", request, "", work, keeps_result=False, interruptible=entry.interruptible
        )
        on_id(run.row.id)
        try:
            return await run.result()
        finally:
            run.cancel("its client went away")


class Agents(dict[str, Agent]):
    """The latest agent of each host. All their files are in `folder`."""

    def __init__(self, cluster: SimulatedCluster, folder: Path, on_event: Callable[[Event], None]) -> None:
        self._cluster, self._folder, self._on_event = cluster, folder, on_event
        self._owner = SimulatedAgent(cluster, cluster.names[0])
        self._runner = self._owner.runtime.runner()
        self._loop = self._runner.get_loop()
        self._closing: list[asyncio.Task[None]] = []
        self.run = self._loop.run_until_complete
        (folder / "ca.pem").write_text("a CA")
        cluster.simulation.listeners.append(self._push)
        for name, node in cluster.simulation.nodes.items():
            node.on_change = partial(self._changed, name)
            node.on_change()

    def _push(self, event: Event) -> None:
        for agent in self.values() if event.kind not in PROGRESS_KINDS else ():
            agent.events.receive(EventsPushed((event,)), EVENTS)

    def _changed(self, host: str) -> None:
        self._loop.call_soon(self._restart, host)
        self._owner.runtime.interrupt()

    def _restart(self, host: str) -> None:
        node = self._cluster.simulation.nodes[host]
        if node.actor(JOURNAL):
            return
        if host in self:
            self[host].controllers.close()
            self._closing.append(asyncio.create_task(self[host].journal.close()))
        if not node.up:
            return
        agent = self[host] = Agent(self._cluster, host)
        agent.runtime.share_loop(self._owner.runtime)
        identity = replace(agent.config.agent, state_dir=str(self._folder / host))
        security = replace(agent.config.security, ca=str(self._folder / "ca.pem"))
        agent.config = replace(agent.config, agent=identity, security=security)
        agent.events.record = self._on_event
        add_host_ports(agent)
        agent.runtime.register_port(JOURNAL, agent.journal.receive)
        agent.runtime.register_port(BACKUPS, agent.backups.receive)
        agent.controllers.start(agent.backups)

    def close(self) -> None:
        for node in self._cluster.simulation.nodes.values():
            node.on_change = lambda: None
        self._cluster.simulation.after_each.clear()
        for agent in self.values():
            agent.controllers.close()
        self._runner.close()

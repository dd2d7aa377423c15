"""The agents of simulated autonomous sites, with their real API, logins, signatures and boot gates."""

from __future__ import annotations

import asyncio
import selectors
import socket
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, closing, contextmanager
from copy import copy
from pathlib import Path
from typing import Any
from unittest.mock import patch

import msgspec

from lucos.agent.api_server import Api
from lucos.api import requests
from lucos.api.protocol import REQUEST_BYTES_MAX, Envelope, op_at
from lucos.common.errors import Unreachable
from lucos.common.jsonlines import Failure, encode_line
from lucos.control.context import Caller
from lucos.control.event_log import EVENTS, EventsPushed
from lucos.control.federation.link import error_of, read_message
from lucos.control.journal import JOURNAL
from lucos.environments.tracker import Environments
from lucos.hypervisors.simulated.host import Disk
from lucos.model import Event
from lucos.model.events import PROGRESS_KINDS, EventKind
from lucos.simulator import federation, runtime
from lucos.simulator.cluster import SimulatedCluster
from lucos.simulator.served.agent import add_host_ports
from lucos.simulator.sleep.power import LiveAgent
from lucos.sites.copies import recovery, transfer
from lucos.sites.copies.boot_gate import BootGate
from lucos.storage.copies.protocol import Copy, Slot, Source


class SiteAgent(federation._SiteAgent, LiveAgent):
    def start_cluster_controllers(self) -> None:
        if not (ca := Path(self.config.security.ca)).exists():
            ca.symlink_to(ca.parents[2] / "cells" / self.cell.name / ca.name)
        self.warnings: list[str] = []  # of submitted commands
        add_host_ports(self)
        self.runtime.register_port(JOURNAL, self.journal.receive)
        self.gate, self.api = BootGate(self), Api(self, None)
        self.controllers.start(self.gate)
        super().start_cluster_controllers()

    async def submit(
        self, request: requests.Request[Any], site: str = "", on_id: Callable[[str], object] = id
    ) -> Any:
        """As root's `luc --site SITE` does. Cancelling this is its Ctrl-C."""
        (reader, writer), served = [
            await asyncio.open_unix_connection(sock=end, limit=REQUEST_BYTES_MAX)
            for end in socket.socketpair()
        ]
        self._serving = asyncio.create_task(self.api._connected(*served))
        arguments = msgspec.Raw(msgspec.json.encode(request.args))
        with closing(writer):
            writer.write(encode_line(Envelope(op_at(site, request.op, ""), arguments, tell_id=True)))
            async for text in reader:
                match msgspec.json.decode(text):
                    case {"operation": operation}:
                        on_id(operation)
                    case {"item": {"kind": EventKind.WARNING, "text": warning}}:
                        self.warnings.append(warning)
                    case {"ok": True, "result": result}:
                        return msgspec.json.decode(msgspec.json.encode(result), type=request.result_type())
                    case {"error": error}:
                        raise error_of(msgspec.convert(error, Failure))
        raise Unreachable("the agent hung up")


class _SocketSelector(runtime._Selector):
    """A socket pair delivers at once, so simulated time may pass whenever no socket is ready."""

    def select(self, timeout: float | None = None) -> list[Any]:
        ready = selectors.SelectSelector.select(self, 0) if len(self.get_map()) > 1 else []
        return ready or super().select(timeout)


# --- Copies between simulated image stores --------------------------------------------------------------


async def _send(agent: SiteAgent, stream: Any, sources: Sequence[Source], *_: object) -> list[Copy]:
    versions = [agent.cell.storage.store.find(source.reference) for source in sources]
    await stream.write(msgspec.json.encode([it.data if it else Disk("mini") for it in versions]))
    await stream.finish()
    await stream.read()
    return []


async def _receive(agent: SiteAgent, stream: Any, slots: Sequence[Slot], *_: object) -> list[Copy]:
    disks = await read_message(stream, list[Disk])
    return [_added(agent, slot.image, data) for slot, data in zip(slots, disks, strict=True)]


async def _clone(agent: SiteAgent, references: Mapping[str, str]) -> list[Copy]:
    return [_added(agent, to, copy(agent.cell.storage.store.get(it).data)) for to, it in references.items()]


def _added(agent: SiteAgent, image: str, data: Disk) -> Copy:
    return Copy(image, "", agent.cell.storage.store.add(image, data).number, 0, 0)


async def _nothing(*_: object) -> None:
    pass


@contextmanager
def federated(cluster: SimulatedCluster, hidden: Sequence[str]) -> Iterator[federation.Federation]:
    """The wall clock is simulated too, because logins and tokens expire by it."""

    def gated(world: Any, settings: Any) -> Environments:
        def hold(ve: Any) -> str:
            agent = sites.agents.get(world.node)
            return agent.gate.hold(ve) if agent and agent.runtime.alive else "its agent starts"

        return Environments(world, settings, hold)

    def push(event: Event) -> None:
        for agent in sites.agents.values() if event.kind not in PROGRESS_KINDS else ():
            if event.node in agent.cell.names:
                agent.events.receive(EventsPushed((event,)), EVENTS)

    with ExitStack() as stack:
        for change in (
            patch.object(runtime._Loop, "epoch_s", runtime.EPOCH_S),
            patch("time.time", lambda: runtime._Loop.epoch_s + cluster.simulation.now_s),
            patch.object(runtime, "_Selector", _SocketSelector),
            patch.object(federation, "_SiteAgent", SiteAgent),
            patch("lucos.agent.api_server._peer", lambda _writer: Caller.local(0)),
            patch("lucos.simulator.cluster.Environments", gated),
            patch.multiple(transfer, send=_send, receive=_receive, clone=_clone, discard=_nothing),
            patch.object(recovery, "run_copy_job", _nothing),  # simulated hosts have every image
        ):
            stack.enter_context(change)
        sites = stack.enter_context(closing(federation.Federation(cluster, hidden)))
        stack.callback(cluster.simulation.after_each.clear)
        cluster.simulation.listeners.append(push)
        yield sites


def jump_wall_clock(duration_s: float) -> None:
    runtime._Loop.epoch_s += duration_s

"""The local API's server: one unix socket, one request a connection (see api.protocol)."""

from __future__ import annotations

import asyncio
import logging
import os
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any, TypeVar

import msgspec

from lucos.agent.asking import Emit
from lucos.agent.calling import call_from, carry
from lucos.agent.checkpoints import CheckpointOperations
from lucos.agent.console import SocketStream, pump
from lucos.agent.datadisks import DiskOperations
from lucos.agent.deploying import FleetOperations
from lucos.agent.entering import CallingOperations
from lucos.agent.hosts import HostOperations
from lucos.agent.parts import Parts
from lucos.agent.queueing import QueueOperations
from lucos.api.protocol import REQUEST_BYTES_MAX, read_request
from lucos.api.requests import Connect, Console, Request, Screen
from lucos.errors import InputError, LucError, Refused, UnknownObject
from lucos.model import Event

CONNECTIONS_MAX = 64
# A separate limit for connections to VMs, since a browser opens many.
CARRIED_MAX = 512
T = TypeVar("T")

log = logging.getLogger("lucos.api")


class AllOperations(
    HostOperations, CheckpointOperations, DiskOperations, QueueOperations, CallingOperations, FleetOperations
):
    async def answer(self, request: Request[T], emit: Emit) -> T:
        operation: Callable[..., Awaitable[T]] = getattr(self, request.op)
        return await (operation(request, emit) if "emit" in operation.__annotations__ else operation(request))


class Api:
    def __init__(self, agent: Parts, socket: Path) -> None:
        self._agent = agent
        self._socket = socket
        self._operations = AllOperations(agent)
        self._open: set[asyncio.Task[None]] = set()
        self._carried = 0
        self._server: asyncio.Server | None = None

    async def start(self) -> None:
        """Listen on the socket. Replaces a dead agent's socket file; raises `Refused` if an agent answers."""
        self._socket.parent.mkdir(parents=True, exist_ok=True)
        if self._socket.exists():
            try:
                _, writer = await asyncio.open_unix_connection(str(self._socket))
                writer.close()
            except OSError:
                self._socket.unlink()
            else:
                raise Refused(
                    f"an agent already listens on {self._socket}",
                    hint="stop it first, or give this one another agent.socket",
                )
        old = os.umask(0o177)
        try:
            self._server = await asyncio.start_unix_server(
                self._connected, str(self._socket), limit=REQUEST_BYTES_MAX
            )
        finally:
            os.umask(old)

    async def close(self) -> None:
        if self._server is not None:
            self._server.close()
        for task in list(self._open):
            task.cancel()
        await asyncio.gather(*self._open, return_exceptions=True)
        self._socket.unlink(missing_ok=True)

    async def _connected(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        task = asyncio.current_task()
        assert task is not None
        self._open.add(task)
        try:
            await self._answer(reader, writer)
        except (ConnectionError, asyncio.CancelledError):
            pass
        finally:
            self._open.discard(task)
            writer.close()

    async def _answer(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        async def line(value: Any) -> None:
            writer.write(msgspec.json.encode(value) + b"\n")
            await writer.drain()

        async def emit(event: Event) -> None:
            await line({"item": event})

        try:
            if len(self._open) - self._carried > CONNECTIONS_MAX:
                raise Refused(f"the agent already serves {CONNECTIONS_MAX} clients", hint="try again")
            try:
                request = read_request(await asyncio.wait_for(reader.readline(), 10.0))
            except (ValueError, TimeoutError) as error:
                raise InputError(f"not a request: {error}") from None
            if isinstance(request, Console | Screen):
                spec, node = await self._in_any_case(request, lambda r: self._operations.locate(r.vm))
                await pump(self._agent, request.op, spec.id, node, SocketStream(reader, writer))
                return
            if isinstance(request, Connect):
                node, called = await self._in_any_case(request, self._operations.called)
                if self._carried >= CARRIED_MAX:
                    hint = "close some consoles or connections to VMs"
                    raise Refused(f"the agent already carries {CARRIED_MAX} connections", hint=hint)
                vm = await call_from(self._agent, node, called)
                self._carried += 1
                try:
                    await line({"ok": True, "result": None})
                    with suppress(LucError):  # the raw stream cannot carry an error message
                        await carry(SocketStream(reader, writer), vm)
                finally:
                    self._carried -= 1
                return
            result = await self._in_any_case(request, partial(self._dispatch, reader=reader, emit=emit))
        except LucError as error:
            await line({"ok": False, "error": _described(error)})
        except ConnectionError:
            raise
        except Exception as error:
            log.exception("request failed")
            hint = "the agent's log has the details; this is a defect worth reporting"
            failure = LucError(f"internal error: {type(error).__name__}: {error}", hint=hint)
            await line({"ok": False, "error": _described(failure)})
        else:
            await line({"ok": True, "result": result})

    async def _in_any_case(self, request: Request[Any], answer: Callable[[Any], Awaitable[T]]) -> T:
        """If a name is unknown, retry with its letter case corrected."""
        try:
            return await answer(request)
        except UnknownObject:
            spelled = await self._operations.spelled(request)
            if spelled == request:
                raise
            return await answer(spelled)

    async def _dispatch(self, request: Request[Any], reader: asyncio.StreamReader, emit: Emit) -> Any:
        work = asyncio.ensure_future(self._operations.answer(request, emit))
        # Cancel the operation when the client disconnects.
        gone = asyncio.ensure_future(reader.read(1))
        try:
            await asyncio.wait({work, gone}, return_when=asyncio.FIRST_COMPLETED)
            if not work.done():
                raise ConnectionResetError
            return await work
        finally:
            work.cancel()
            gone.cancel()


def _described(error: LucError) -> dict[str, str]:
    return {"kind": error.kind, "message": error.message, "hint": error.hint}

"""The local API's server: one unix socket, one request a connection (see api.protocol)."""

from __future__ import annotations

import asyncio
import logging
import os
import socket
import struct
from collections.abc import Awaitable, Callable, Iterator
from contextlib import AbstractAsyncContextManager, contextmanager, nullcontext, suppress
from dataclasses import replace
from pathlib import Path
from typing import Any, TypeVar

import msgspec

from lucos.access.dispatch import check_permission, for_owner
from lucos.access.forwarding.origin import forward
from lucos.agent.catalog import TABLE, answer
from lucos.agent.operations.records import repeated
from lucos.agent.operations.rules import share_script
from lucos.agent.requested_images import with_images
from lucos.api.protocol import HEARTBEAT_S, REQUEST_BYTES_MAX, Envelope, op_at, open_envelope
from lucos.api.requests import ApplyRules, Request
from lucos.common.errors import Busy, InputError, LucError, Refused, UnknownObject
from lucos.common.jsonlines import Failure, defect, encode_line
from lucos.common.streams import SocketStream
from lucos.common.tasks import cancel_and_wait
from lucos.control.arguments.letter_case import respelled
from lucos.control.components import AgentComponents
from lucos.control.context import Caller, Context
from lucos.control.journal import Run
from lucos.model import Event
from lucos.sites.copies.forwarded import ApprovingStream, kept_here
from lucos.sites.handover.command import coordinated_here
from lucos.sites.names.routing import Route, route_of
from lucos.sites.names.subjects import without_site

CONNECTIONS_MAX = 64
# A separate limit for connections to VMs, since a browser opens many, and for operations, which may queue.
CARRIED_MAX = 512
T = TypeVar("T")

log = logging.getLogger("lucos.api")


class Api:
    connections_max = CONNECTIONS_MAX
    request_s = 10.0

    def __init__(self, agent: AgentComponents, socket: Path | None) -> None:
        self._agent = agent
        self._socket = socket
        self._open: set[asyncio.Task[None]] = set()
        self._carried = 0
        self._server: asyncio.Server | None = None

    async def start(self) -> None:
        """Listen on the socket. Replaces a dead agent's socket file; raises `Refused` if an agent answers."""
        assert self._socket is not None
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
                self._connected, str(self._socket), limit=REQUEST_BYTES_MAX, backlog=CARRIED_MAX
            )
        finally:
            os.umask(old)

    async def close(self) -> None:
        if self._server is not None:
            self._server.close()
        await self._agent.journal.close()
        await self.stop()

    async def stop(self) -> None:
        """Close all connections. Operations with an id continue."""
        if self._server is not None:
            self._server.close()
        await cancel_and_wait(*self._open)
        if self._socket:
            self._socket.unlink(missing_ok=True)

    def admitted(
        self,
        reader: asyncio.StreamReader,  # noqa: ARG002
        writer: asyncio.StreamWriter,
    ) -> AbstractAsyncContextManager[Caller]:
        """A context that identifies the caller, and lasts while the connection is served."""
        return nullcontext(_peer(writer))

    def watched(self, context: Context, request: Request[object]) -> AbstractAsyncContextManager[Context]:  # noqa: ARG002
        """Hook for subclasses: a context around the handling of one request."""
        return nullcontext(context)

    def received(self, request: Request[object]) -> None:
        """Hook for subclasses, called before a request is handled or forwarded."""

    def started(self, run: Run, caller: Caller) -> None:
        """Hook for subclasses, called for an operation that may outlive its connection."""

    async def request_line(self, reader: asyncio.StreamReader) -> bytes:
        return await asyncio.wait_for(reader.readline(), self.request_s)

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
            writer.write(encode_line(value))
            await writer.drain()

        async def emit(event: Event) -> None:
            with suppress(ConnectionError):  # the operation may outlive its client
                if not writer.is_closing():
                    await line({"item": event})

        def tell_id(name: str) -> None:
            if envelope.tell_id:
                writer.write(encode_line({"operation": name}))

        try:
            if len(self._open) - self._carried > self.connections_max:
                raise Busy(f"the agent already serves {self.connections_max} clients", hint="try again")
            async with self.admitted(reader, writer) as caller:
                try:
                    envelope, request = open_envelope(await self.request_line(reader))
                except (ValueError, TimeoutError) as error:
                    raise InputError(f"not a request: {error}") from None
                self.received(request)
                is_addressed = bool(envelope.site)
                envelope, request = kept_here(*_with_site_of_name(envelope, request))
                asked = Context(self._agent, caller, emit, connection=SocketStream(reader, writer))
                asked = replace(asked, one_site=bool(envelope.site or caller.from_site))
                route = await route_of(asked, request, envelope.site)
                if migration := coordinated_here(asked, request, route.site):
                    request, route = migration, Route()
                elif route.site:
                    envelope, request = kept_here(_addressed(envelope, request, route.site), request)
                    route = Route(envelope.site)
                if route.site:
                    if envelope.tell_id and not is_addressed:
                        await line({"site": route.site})
                    if envelope.owner:
                        asked = await for_owner(asked, request, envelope.owner)
                    if isinstance(request, ApplyRules) and asked.may(TABLE[ApplyRules].needs):
                        async with self.watched(asked, request) as watched:
                            await share_script(watched, request, route.site)
                    with self._carrying():
                        if not request.carries_bytes:
                            await _while_connected(with_images(asked, request, envelope.site), reader)
                        client = ApprovingStream(reader, writer, asked, envelope.site, request)
                        await forward(asked, envelope, request, client)
                    return
                async with self.watched(asked, request) as watched:
                    context = await for_owner(watched, request, envelope.owner)
                    if request.carries_bytes:
                        if envelope.key:
                            raise InputError(
                                f"{request.op} takes no key, as it lasts as long as its connection"
                            )
                        await self._carry(context, request, route, tell_id)
                        return
                    with (
                        _heartbeats(writer) if envelope.heartbeat else nullcontext(),
                        self._carrying() if TABLE[type(request)].recorded else nullcontext(),
                    ):
                        result = await _result(
                            context, request, route, envelope, reader, tell_id, self.started
                        )
        except LucError as error:
            await line({"ok": False, "error": Failure.of(error)})
        except ConnectionError:
            raise
        except Exception as error:
            log.exception("request failed")
            await line({"ok": False, "error": Failure.of(defect(error))})
        else:
            await line({"ok": True, "result": result})

    @contextmanager
    def _carrying(self) -> Iterator[None]:
        if self._carried >= CARRIED_MAX:
            hint = "close some consoles or connections to VMs"
            raise Busy(f"the agent already carries {CARRIED_MAX} connections", hint=hint)
        self._carried += 1
        try:
            yield
        finally:
            self._carried -= 1

    async def _carry(
        self, context: Context, request: Request[Any], route: Route, tell_id: Callable[[str], None]
    ) -> None:
        """Serve a streaming request. The handler writes the reply itself, then the raw bytes."""
        with self._carrying():
            if TABLE[type(request)].recorded:
                run = await _started(context, request, route, "")
                assert isinstance(run, Run)  # it has no key
                tell_id(run.row.id)
                await run.result()
            else:
                await _answer_ignoring_case(context, request, route)


def _with_site_of_name(envelope: Envelope, request: Request[T]) -> tuple[Envelope, Request[T]]:
    site, request = without_site(request)
    if site and envelope.site.lower() not in ("", site.lower()):
        raise InputError(f"the request names two sites, {envelope.site} and {site}", hint="name only one")
    return _addressed(envelope, request, site) if site else envelope, request


def _addressed(envelope: Envelope, request: Request[Any], site: str) -> Envelope:
    args = msgspec.Raw(msgspec.json.encode(request.args))
    return msgspec.structs.replace(envelope, op=op_at(site, request.op, envelope.owner), args=args)


@contextmanager
def _heartbeats(writer: asyncio.StreamWriter) -> Iterator[None]:
    async def beat() -> None:
        with suppress(ConnectionError):
            while not writer.is_closing():
                writer.write(encode_line({}))
                await writer.drain()
                await asyncio.sleep(HEARTBEAT_S)

    beating = asyncio.create_task(beat())
    try:
        yield
    finally:
        beating.cancel()


def _peer(writer: asyncio.StreamWriter) -> Caller:
    """Identify the connected user by SO_PEERCRED."""
    ucred = struct.Struct("iII")
    credentials = writer.get_extra_info("socket").getsockopt(
        socket.SOL_SOCKET, socket.SO_PEERCRED, ucred.size
    )
    pid, uid, _gid = ucred.unpack(credentials)
    return Caller.local(uid, pid)


async def _result(
    context: Context,
    request: Request[T],
    route: Route,
    envelope: Envelope,
    reader: asyncio.StreamReader,
    tell_id: Callable[[str], None],
    started: Callable[[Run, Caller], None],
) -> T:
    entry, key = TABLE[type(request)], envelope.key
    if entry.reads or not (entry.recorded or key):
        return await _while_connected(_answer_ignoring_case(context, request, route), reader)
    run = await _started(context, request, route, key)
    if isinstance(run, str):
        tell_id(run)
        return await _while_connected(repeated(context, request, run), reader)
    tell_id(run.row.id)
    started(run, context.caller)
    try:
        result: T = await _while_connected(run.result(), reader)
    except ConnectionError:
        if not (key or envelope.detach):  # a client with an idempotency key will reconnect
            run.cancel("its client went away")
        raise
    context.receipt.failed = run.row.error is not None
    return result


async def _started(context: Context, request: Request[Any], route: Route, key: str) -> Run | str:
    """Check permissions and start the request as a journaled operation; see `Journal.start`."""
    entry = TABLE[type(request)]
    check_permission(context, request)

    async def work(run: Run) -> Any:
        async def emit(event: Event) -> None:
            run.tell(event)
            await context.emit(event)

        own = replace(context, id=run.row.id, emit=emit, cancellation=run.cancellation)
        return await _answer_ignoring_case(own, request, route)

    run = await context.agent.journal.start(
        context.caller.name,
        request,
        key,
        work,
        keeps_result=entry.recorded,
        interruptible=entry.interruptible,
        owner=context.caller.owner,
    )
    context.receipt.id = run if isinstance(run, str) else run.row.id
    return run


async def _answer_ignoring_case(context: Context, request: Request[T], route: Route) -> T:
    """If a name is unknown, retry with its letter case corrected."""
    request = await with_images(context, request)
    try:
        return await answer(context, request, route)
    except UnknownObject:
        if context.caller.confined_to:  # already tried, among the caller's own objects
            raise
        corrected = await respelled(context, request)
        if corrected == request:
            raise
        return await answer(context, corrected, route)


async def _while_connected(answering: Awaitable[T], reader: asyncio.StreamReader) -> T:
    """Stop `answering` when the client disconnects."""
    work = asyncio.ensure_future(answering)
    gone = asyncio.ensure_future(reader.read(1))
    try:
        await asyncio.wait({work, gone}, return_when=asyncio.FIRST_COMPLETED)
        if not work.done():
            raise ConnectionResetError
        return await work
    finally:
        work.cancel()
        gone.cancel()

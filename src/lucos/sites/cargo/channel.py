"""Carries the requests of `environments.cargo` over one stream of the site link, to any host there."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from functools import partial
from typing import TypeVar

import msgspec

from lucos.common.errors import Unreachable
from lucos.common.frames import FrameTooLong
from lucos.common.retries import Attempts
from lucos.common.streams import ByteStream
from lucos.common.tasks import running
from lucos.control.calls import call
from lucos.control.components import AgentComponents
from lucos.control.federation.link import unreachable
from lucos.disks.migration.frames import FRAMES, content, frame, malformed
from lucos.environments.cargo.messages import Receipt, ReceiveCargo, Request, Shipment
from lucos.environments.context import ACTION_TIMEOUT_S
from lucos.environments.messages import ENVIRONMENTS
from lucos.environments.records.spans import Span

CARGO = "cargo"
HEARTBEAT_S, SILENCE_S, RETRY_S = 10.0, 60.0, 5.0
OUTAGE_S = 180.0

T = TypeVar("T")


class SiteSilent(Unreachable):
    """A request has been repeated for `OUTAGE_S`."""


class Channel:
    def __init__(self, agent: AgentComponents, span: Span, peer: str, key: str) -> None:
        self._agent, self._peer = agent, peer
        self._shipment = partial(Shipment, span.ve.name, span.id, key)
        self._stream: ByteStream | None = None
        self._buffer = bytearray()

    async def ask(self, request: Request) -> Receipt:
        """Reconnects after a cut, as when a router gets a new address."""
        data = _encoded(self._shipment(request))
        try:
            return await self._exchange(data)
        except Unreachable as error:
            failure = error
        async for _ in Attempts(RETRY_S, OUTAGE_S):
            try:
                return await self._exchange(data)
            except Unreachable as error:
                failure = error
        raise SiteSilent(failure.message, hint="repeat the command, which resumes the copy")

    async def aclose(self) -> None:
        stream, self._stream, self._buffer = self._stream, None, bytearray()
        if stream:
            await stream.close()

    async def _exchange(self, data: bytes) -> Receipt:
        try:
            self._stream = stream = self._stream or await self._agent.sites.open(self._peer, CARGO)
            await stream.write(data)
            while True:
                async with asyncio.timeout(SILENCE_S):
                    receipts = await _receive(stream, self._buffer, list[Receipt])
                if receipts:
                    return receipts[0]
        except BaseException as error:
            await self.aclose()
            if isinstance(error, TimeoutError):
                raise unreachable(self._peer, "it stopped answering") from None
            raise


async def serve_cargo(agent: AgentComponents, peer: str, stream: ByteStream) -> None:
    """An empty list of receipts is a heartbeat."""

    async def beat() -> None:
        with suppress(Unreachable):
            while True:
                await asyncio.sleep(HEARTBEAT_S)
                await stream.write(_encoded([]))

    buffer = bytearray()
    async with running(beat()):
        while True:
            request = partial(ReceiveCargo, peer=peer, shipment=await _receive(stream, buffer, Shipment))
            await stream.write(
                _encoded([(await call(agent, ENVIRONMENTS, request, ACTION_TIMEOUT_S)).receipt])
            )


def _encoded(message: object) -> bytes:
    return frame(msgspec.msgpack.encode(message))


async def _receive(stream: ByteStream, buffer: bytearray, kind: type[T]) -> T:
    try:
        if not (received := await FRAMES.receive(stream.read, buffer)):
            raise Unreachable("the other site has closed the connection")
        return msgspec.msgpack.decode(content(*received), type=kind)
    except (FrameTooLong, msgspec.MsgspecError, UnicodeError, RecursionError):
        raise malformed("a message about disks cannot be decoded") from None

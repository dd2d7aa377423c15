"""Copies versions over the site link. A worker process at each end reads or writes its image store.

The handler of each service checks the permission. Repeating an interrupted copy resumes it.
"""

from __future__ import annotations

import asyncio
import socket
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from typing import TypeVar

import msgspec

from lucos.common.errors import LucError, Unreachable
from lucos.common.jsonlines import encode_line
from lucos.common.streams import ByteStream, RawStream, closed_after, copy_stream, feed
from lucos.common.tasks import running
from lucos.control.agent import AgentContext
from lucos.control.federation.link import MESSAGE_BYTES_MAX, decode
from lucos.control.federation.service import REQUEST_S, Sites
from lucos.control.image_worker import CopyProgress, run_copy_job
from lucos.disks.mirrors.transfer import Throttle
from lucos.storage.copies import jobs
from lucos.storage.copies.protocol import Copy, Slot, Source, malformed

FLUSH_S = 10.0

T = TypeVar("T")


def serve(
    sites: Sites, service: str, kind: type[T], handler: Callable[[str, T, ByteStream], Awaitable[None]]
) -> None:
    """Serve the streams of `connected`."""

    async def handle(peer: str, stream: ByteStream) -> None:
        line = bytearray()
        async with asyncio.timeout(REQUEST_S):
            while not line.endswith(b"\n"):  # the request ends with a frame
                line += (part := await stream.read())
                if not part or len(line) > MESSAGE_BYTES_MAX:
                    raise malformed("the request is cut off, or too long")
        await handler(peer, decode(bytes(line), kind), stream)

    sites.serve(service, handle)


@asynccontextmanager
async def connected(
    sites: Sites, cell: str, service: str, request: msgspec.Struct
) -> AsyncIterator[ByteStream]:
    async with closed_after(await sites.open(cell, service, resumable=True)) as stream:
        await stream.write(encode_line(request))
        yield stream
        with suppress(Unreachable):
            await stream.finish()


async def send(
    agent: AgentContext,
    stream: ByteStream,
    sources: Sequence[Source],
    throttle: Throttle | None = None,
    progress: CopyProgress | None = None,
) -> list[Copy]:
    """Returns once the receiver has finished the stream, as a handler does by returning."""
    return await relay(agent, stream, jobs.Send(sources), progress, throttle)


async def receive(
    agent: AgentContext, stream: ByteStream, slots: Sequence[Slot], progress: CopyProgress | None = None
) -> list[Copy]:
    """One slot for each source. Clone the copies, and then `discard` the slots."""
    return await relay(agent, stream, jobs.Receive(slots), progress)


async def clone(agent: AgentContext, references: Mapping[str, str]) -> list[Copy]:
    return await run_copy_job(agent.config, jobs.Clone({**references}))


async def discard(agent: AgentContext, slots: Collection[str]) -> None:
    if slots:
        await run_copy_job(agent.config, jobs.Discard([*slots]))


async def relay(
    agent: AgentContext,
    stream: ByteStream,
    job: jobs.Job,
    progress: CopyProgress | None,
    throttle: Throttle | None = None,
) -> list[Copy]:
    near, far = socket.socketpair()
    worker = RawStream(near)

    async def inward() -> None:
        try:
            await feed(stream, worker)
        except LucError:
            near.shutdown(socket.SHUT_RDWR)
            raise

    async def outward() -> None:
        with suppress(OSError, Unreachable):  # `inward` reports a lost connection
            await copy_stream(worker.read, stream.write, throttle.due_s if throttle else None)

    with near:
        async with running(inward(), outward()) as (reading, writing):
            try:
                with far:
                    copies = await run_copy_job(agent.config, job, progress, far.fileno())
                async with asyncio.timeout(jobs.SILENCE_S):
                    await (reading if isinstance(job, jobs.Send) else writing)
            except TimeoutError:
                raise Unreachable("the other site did not confirm the copy", hint="try again") from None
            except LucError as error:
                if isinstance(error, Unreachable) and reading.done():
                    reading.result()  # the peer's error says more
                await asyncio.wait([writing], timeout=FLUSH_S)
                raise
    return copies

"""The two streams of a crossing, between the site link and the local sockets of QEMU and the disk service.

The disk stream is relayed unchanged. On the memory stream the source sends frames, and the target answers
with heartbeats until it confirms that it has everything.
"""

from __future__ import annotations

import asyncio
import os
import secrets
import socket
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Iterator
from contextlib import asynccontextmanager, closing, contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any, TypeVar

from msgspec.structs import replace

from lucos.common.errors import LucError, OperationFailed, Unreachable
from lucos.common.frames import FrameTooLong
from lucos.common.streams import ByteStream, RawStream, copy_stream, feed
from lucos.common.tasks import running
from lucos.common.thread_pool import ThreadPool
from lucos.disks.migration.frames import FRAMES, content, frame, malformed
from lucos.disks.migration.memory import LinkMeter
from lucos.disks.migration.tunnel import MEETING, meeting_name
from lucos.disks.mirrors.transfer import Throttle
from lucos.disks.service.qemu_user import known_user, reserve
from lucos.hypervisors.disk_client import Disks, names_of
from lucos.hypervisors.libvirt.crossing import qemu
from lucos.hypervisors.libvirt.domains import Call, Domains
from lucos.hypervisors.settings import HypervisorSettings
from lucos.hypervisors.timeouts import NOTICE_S, STANDSTILL_S, Downtime, Pace, Step
from lucos.model import VmSpec, VmState
from lucos.storage import protocol

HEARTBEAT_S, SILENT_S = 1.0, 15.0
SILENCES_MAX = round(STANDSTILL_S / SILENT_S)
"""An outage does no harm until the guest is paused for the switchover."""
_POLL_S = 0.25
_READ_BYTES = 1 << 20
_ALIVE, _COMPLETE = b".", b"!"
_TOO_BUSY = "try again when the guest is idle, or raise its downtime_max_ms or [hypervisor] bandwidth_mibps"

T = TypeVar("T")


async def together(
    *works: Coroutine[Any, Any, object], beside: Coroutine[Any, Any, object] | None = None
) -> None:
    """Wait for all `works`, while `beside` runs. The first error cancels the others, and is raised."""
    try:
        async with asyncio.TaskGroup() as group:
            helper = group.create_task(beside) if beside else None
            await asyncio.wait([group.create_task(work) for work in works])
            if helper:
                helper.cancel()
    except ExceptionGroup as errors:
        raise errors.exceptions[0] from None


class Transfer:
    """One end of a crossing. `uuid` names the domain. Reading a stream raises the other end's error."""

    def __init__(
        self, settings: HypervisorSettings, call: Call, disks: Disks, uuid: str, spec: VmSpec
    ) -> None:
        self._settings, self._disks, self._vm = settings, disks, spec.id
        self._call = call
        self._volumes = {volume: disk for disk, (volume, _) in names_of(uuid, spec).items()}
        self._disks_path = str(settings.disks_socket.with_name("leaving") / secrets.token_hex(8))
        self._memory_path = str(MEETING / meeting_name(spec.id, uuid, settings.seen_from_here(str(MEETING))))
        self._loop = asyncio.get_running_loop()
        self._threads = ThreadPool(6, "crossing")
        self._throttle = Throttle(settings.bandwidth_mibps * 2**20)
        self._downtime, self._meter = Downtime(spec), LinkMeter()
        self._in_sync = asyncio.Event()
        self._pace: Pace | None = None
        self._paused_s, self._heard_s = 0.0, time.monotonic()

    def close(self) -> None:
        self._threads.shutdown(wait=False, cancel_futures=True)

    # --- The source -------------------------------------------------------------------------------------

    async def send(
        self,
        memory: ByteStream,
        disks: ByteStream,
        begin: Callable[[], Awaitable[None]],
        tell: Callable[[Step], None],
    ) -> float:
        """Returns for how many ms the guest has been paused. `begin` runs before QEMU may pause it."""
        await together(
            self._await_confirmation(memory),
            self._relay_disks(disks, protocol.SendDisks(self._volumes, self._disks_path)),
            self._send_memory(memory, begin),
            beside=self._watch(tell),
        )
        return 1000 * (time.monotonic() - self._paused_s)

    async def heartbeat(self, memory: ByteStream) -> bytes:
        with suppress(TimeoutError):
            if data := await self._patiently(memory.read(), SILENT_S):
                self._heard_s = time.monotonic()
                return data
        raise Unreachable("the other site stopped answering", hint="luc site ls shows its state")

    async def _patiently(self, work: Coroutine[Any, Any, T], paused_timeout_s: float) -> T:
        """Await `work`. Raises `TimeoutError`: soon if the guest is paused for the switchover."""
        async with running(work) as (task,):
            for _ in range(SILENCES_MAX):
                if (await asyncio.wait({task}, timeout=paused_timeout_s))[0]:
                    return task.result()
                # libvirt knows the state without QEMU, which does not answer while its last write blocks.
                if self._pace and await self._ask(Domains.state) is not VmState.RUNNING:
                    break
            raise TimeoutError

    async def _await_confirmation(self, link: ByteStream) -> None:
        while not ((await self.heartbeat(link)).endswith(_COMPLETE) and self._paused_s):
            pass

    async def _watch(self, tell: Callable[[Step], None]) -> None:
        step = Step("copying its disks")
        while not self._paused_s:
            backlog = await self._in_thread(lambda: self._disks.ask(protocol.DiskBacklog(self._disks_path)))
            if backlog.in_sync:
                self._in_sync.set()
            else:
                self._in_sync.clear()
            if self._pace and backlog.in_sync:
                # QEMU does not answer while its last write blocks, so it is not asked while memory waits.
                progress = await self._ask(qemu.progress)
                self._pace.poll(time.monotonic(), progress)
                if progress:
                    step = self._pace.step(time.monotonic(), progress)
                    self._downtime.follow(progress)
                    await self._permit_downtime()
            else:
                step = Step("copying its disks", backlog.done_bytes / 2**20, backlog.total_bytes / 2**20)
            silent = time.monotonic() - self._heard_s > NOTICE_S
            tell(replace(step, obstacle="the other site does not answer") if silent else step)
            await asyncio.sleep(_POLL_S)
        await asyncio.sleep(2 * SILENT_S)
        raise OperationFailed("the other site takes too long to confirm the last writes")

    async def _permit_downtime(self) -> None:
        downtime_ms, link_bytes_s = self._downtime.permitted_ms, self._meter.rate_bytes_s
        await self._ask(lambda domains, vm: domains.permit_downtime(vm, downtime_ms, link_bytes_s))

    async def _send_memory(self, link: ByteStream, begin: Callable[[], Awaitable[None]]) -> None:
        await self._in_sync.wait()
        await begin()
        with _listening(path := self._meeting()) as listener:
            if user := known_user(self._settings.disks_dir):
                reserve(path, user)
            await self._permit_downtime()
            await self._ask(partial(qemu.start_sending, socket=self._memory_path))
            self._pace = Pace(time.monotonic(), self._settings.migration_timeout_s, _TOO_BUSY)
            connection, _ = await self._loop.sock_accept(listener)
        async with _reading(connection) as reader:
            while data := await reader.read(_READ_BYTES):
                await self._in_sync.wait()  # a backlog of the disks would prolong the guest's pause
                await self._send_frame(link, data)
        self._paused_s = time.monotonic() - await self._ask(qemu.confirm_sent) / 1000
        await link.finish()
        await self._in_thread(self._disks.ask, protocol.DiskBacklog(self._disks_path, finish=True))

    async def _send_frame(self, link: ByteStream, data: bytes) -> None:
        began_s = time.monotonic()
        packed = await self._in_thread(frame, data)
        packed_s = time.monotonic()
        try:
            await self._patiently(link.write(packed), 2 * SILENT_S)
        except TimeoutError:
            raise OperationFailed("the other site accepts no more memory") from None
        await asyncio.sleep(self._throttle.due_s(len(packed)) - time.monotonic())
        sent_s = time.monotonic()
        self._meter.count(sent_s, len(packed), delayed=sent_s - packed_s > packed_s - began_s)

    # --- The target -------------------------------------------------------------------------------------

    async def receive(
        self,
        memory: ByteStream,
        disks: Awaitable[ByteStream],
        leftovers: dict[str, str],
        complete: Callable[[], Awaitable[None]],
    ) -> None:
        """`complete` runs when everything has arrived, before the source hears of it."""

        async def beat() -> None:
            while True:
                await memory.write(_ALIVE)
                await asyncio.sleep(HEARTBEAT_S)

        async def receive_disks() -> None:
            request = protocol.ReceiveDisks(self._volumes, self._disks_path, leftovers)
            await self._relay_disks(await disks, request)

        await together(self._receive_memory(memory), receive_disks(), beside=beat())
        await complete()
        await memory.write(_COMPLETE)

    async def _receive_memory(self, link: ByteStream) -> None:
        path, buffer = self._meeting(), bytearray()
        await self._ask(partial(qemu.start_receiving, socket=self._memory_path))
        try:
            buffer += await link.read()  # QEMU may block from the connection until the first bytes
            with socket.socket(socket.AF_UNIX) as connection:
                connection.setblocking(False)
                await self._loop.sock_connect(connection, str(path))
                while received := await FRAMES.receive(link.read, buffer):
                    await self._loop.sock_sendall(connection, await self._in_thread(content, *received))
        except FrameTooLong as error:
            raise malformed(str(error)) from None
        except OSError as error:
            raise self._not_loaded(str(error.strerror)) from None
        finally:
            path.unlink(missing_ok=True)
        try:
            await self._ask(qemu.confirm_received)
        except LucError as error:
            raise self._not_loaded(error.message) from None

    def _not_loaded(self, why: str) -> OperationFailed:
        hint = f"/var/log/libvirt/qemu/{self._vm}.log there says why"
        return OperationFailed(f"{self._settings.node} cannot load the guest's memory: {why}", hint=hint)

    # --- Both -------------------------------------------------------------------------------------------

    async def _relay_disks(self, link: ByteStream, copy: protocol.SendDisks | protocol.ReceiveDisks) -> None:
        """If the disk service hangs up, its answer to `copy` says why."""

        async def relay() -> None:
            with (await self._loop.sock_accept(listener))[0] as connection:
                service = RawStream(connection, _READ_BYTES)
                outwards = copy_stream(service.read, link.write, self._throttle.due_s)
                with suppress(ConnectionError):
                    await together(outwards, beside=feed(link, service))

        path = self._settings.seen_from_here(self._disks_path)
        path.parent.mkdir(mode=0o700, exist_ok=True)
        with _listening(path) as listener:
            await together(self._in_thread(self._disks.ask, copy), relay())

    def _meeting(self) -> Path:
        path = self._settings.seen_from_here(self._memory_path)
        path.parent.mkdir(mode=0o700, exist_ok=True)
        if user := known_user(self._settings.disks_dir):
            os.chown(path.parent, user.uid, user.gid)
        return path

    async def _ask(self, step: Callable[..., T]) -> T:
        return await self._call(self._vm, lambda domains: step(domains, self._vm), self._threads)

    async def _in_thread(self, call: Callable[..., T], *arguments: object) -> T:
        return await self._loop.run_in_executor(self._threads, call, *arguments)


@contextmanager
def _listening(path: Path) -> Iterator[socket.socket]:
    with socket.create_server(str(path), family=socket.AF_UNIX) as listener:
        listener.setblocking(False)
        try:
            yield listener
        finally:
            path.unlink(missing_ok=True)


@asynccontextmanager
async def _reading(connection: socket.socket) -> AsyncIterator[asyncio.StreamReader]:
    reader, writer = await asyncio.open_unix_connection(sock=connection, limit=_READ_BYTES // 4)
    with closing(writer):
        yield reader

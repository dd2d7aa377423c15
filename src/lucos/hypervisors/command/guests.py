"""Reaches guests through the sockets that the program has made for their virtio-serial ports."""

from __future__ import annotations

import asyncio
import json
import secrets
from contextlib import suppress
from pathlib import Path
from typing import Any

from lucos.actors.ports import AGENT_PORT, MINI_PORT
from lucos.common.errors import Unreachable
from lucos.common.thread_pool import ThreadPool
from lucos.hypervisors.command.machines import Processes
from lucos.hypervisors.command.process import Process
from lucos.hypervisors.command.protocol import Activity
from lucos.hypervisors.common.counters import run_delay_s
from lucos.hypervisors.common.guest.agent import ANSWER_S, Guests, NoAgent, NoAnswer, Rejected
from lucos.hypervisors.common.machines import Caller

_LINE_BYTES_MAX = 8 * 1024 * 1024


class _Line:
    """The connection to one guest agent. It is closed after a failure, and reopened with `guest-sync`."""

    def __init__(self) -> None:
        self.turn = asyncio.Lock()
        self._streams: tuple[asyncio.StreamReader, asyncio.StreamWriter] | None = None

    async def ask(self, socket: str, command: str, arguments: dict[str, Any]) -> Any:
        try:
            if self._streams is None:
                self._streams = await asyncio.open_unix_connection(socket, limit=_LINE_BYTES_MAX)
                # Answers to callers that gave up may come before ours.
                self._write("guest-sync", {"id": (number := secrets.randbits(31))})
                while (await self._read()).get("return") != number:
                    pass
            self._write(command, arguments)
            return await self._read()
        except BaseException:
            self.close()
            raise

    def close(self) -> None:
        if self._streams:
            self._streams[1].transport.abort()
        self._streams = None

    def _write(self, command: str, arguments: dict[str, Any]) -> None:
        assert self._streams is not None
        question = json.dumps({"execute": command, "arguments": arguments}, separators=(",", ":"))
        self._streams[1].write(question.encode() + b"\n")

    async def _read(self) -> dict[str, Any]:
        assert self._streams is not None
        while True:
            line = await self._streams[0].readuntil(b"\n")
            with suppress(ValueError, RecursionError):
                found = json.loads(line.lstrip(b"\xff"))
                if isinstance(found, dict) and ("return" in found or isinstance(found.get("error"), dict)):
                    return found


class SocketGuests(Guests):
    def __init__(self, call: Caller[Processes]) -> None:
        self._call = call
        self._threads = ThreadPool(4, "guest-agent")
        self._lines: dict[str, _Line] = {}

    def close(self) -> None:
        for vm in [*self._lines]:
            self.forget(vm)
        self._threads.shutdown(wait=False, cancel_futures=True)

    def forget(self, vm: str) -> None:
        """Close the guest agent connection of a VM whose process has exited."""
        if line := self._lines.pop(vm, None):
            line.close()

    async def ask(
        self, vm: str, command: str, arguments: dict[str, Any] | None = None, timeout_s: int = ANSWER_S
    ) -> Any:
        process = await self._running(vm)
        if AGENT_PORT not in process.open_ports:
            raise NoAgent(f"{vm}: its guest runs no qemu-guest-agent")
        line, asked = self._lines.setdefault(vm, _Line()), False
        try:
            async with asyncio.timeout(timeout_s) as limit, line.turn:
                limit.reschedule(asyncio.get_running_loop().time() + timeout_s)
                asked = True
                answer = await line.ask(_socket(process, AGENT_PORT), command, arguments or {})
        except TimeoutError:
            raise NoAnswer(f"{vm}: its guest's agent does not answer", timed_out=asked) from None
        except (OSError, EOFError, asyncio.LimitOverrunError) as error:
            await self._running(vm)  # the VM may have migrated
            raise NoAnswer(f"{vm}: its guest's agent does not answer: {error}") from None
        if "return" not in answer:
            raise Rejected(vm, str(answer["error"].get("desc", "")))
        return answer["return"]

    async def has_agent(self, vm: str) -> bool:
        return AGENT_PORT in (await self._find(vm)).open_ports

    async def open_port(self, vm: str) -> str:
        process = await self._running(vm)
        return next((port for port in (MINI_PORT, AGENT_PORT) if port in process.open_ports), "")

    async def mini_socket(self, vm: str) -> Path:
        return Path(_socket(await self._find(vm), MINI_PORT))

    async def activity(self, vm: str, *, with_io: bool) -> tuple[int, float]:
        def count(machines: Processes) -> tuple[int, float]:
            machines.check_thawed(vm)
            process = machines.find(vm)
            io_count = process.call("activity", Activity, ANSWER_S).io_count if with_io else 0
            return io_count, run_delay_s(process.pid)

        return await self._call(vm, count, self._threads)

    async def note_frozen(self, vm: str, frozen: bool) -> None:
        await self._call(vm, lambda d: d.find(vm).note(unthawed=frozen), self._threads)

    async def is_noted(self, vm: str) -> bool:
        return (await self._find(vm)).record.unthawed

    async def _find(self, vm: str) -> Process:
        return await self._call(vm, lambda d: d.find(vm), self._threads)

    async def _running(self, vm: str) -> Process:
        await self._call(vm, lambda d: d.check_runs(vm, "only running guests take commands"), self._threads)
        return await self._find(vm)


def _socket(process: Process, port: str) -> str:
    started = process.record.started
    if started is None or port not in started.ports:
        raise Unreachable(f"the hypervisor of {process.vm} gives it no port {port}")
    return started.ports[port]

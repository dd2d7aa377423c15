"""The Solver port as a process (`lucos.placement.worker`) that runs only on demand.

Solving takes memory and CPU that an idle agent must not hold. The process starts at the first problem or
`Warm`, and ends after `idle_s` without any. A process that takes too long is killed, and one that dies is
replaced. In both cases the caller gets an error.
"""

from __future__ import annotations

import asyncio
import sys
from asyncio.subprocess import PIPE, Process
from collections.abc import Callable, Sequence
from contextlib import suppress

import msgspec

from lucos.actors.message import Message
from lucos.actors.ports import Solve, Solved, Warm
from lucos.common.errors import ErrorKind
from lucos.common.frames import PIPE_FRAMES
from lucos.placement.worker import Reply, Request, frame

IDLE_S = 120.0
PENDING_MAX = 16
COMMAND = (sys.executable, "-m", "lucos.placement.worker")

_REPLY = msgspec.msgpack.Decoder(Reply)


class _Waiting(msgspec.Struct):
    """A queued problem and its deadline on the loop's clock."""

    request: Solve
    sender: str
    until_s: float


class SolverProcess:
    """Answers through `deliver(sender, reply)`; `command` starts the worker."""

    def __init__(
        self,
        deliver: Callable[[str, Message], None],
        *,
        idle_s: float = IDLE_S,
        command: Sequence[str] = COMMAND,
    ) -> None:
        self._deliver = deliver
        self._idle_s = idle_s
        self._command = command
        self._queue: asyncio.Queue[_Waiting | None] = asyncio.Queue(PENDING_MAX)
        self._serving: asyncio.Task[None] | None = None
        self._process: Process | None = None

    @property
    def pid(self) -> int | None:
        """The worker's PID, or None while none runs."""
        return self._process.pid if self._process else None

    def receive(self, message: Message, sender: str) -> None:
        """Take one message of the Solver port."""
        match message:
            case Warm() if self._process is None and self._queue.empty():
                self._queue.put_nowait(None)
            case Solve() if self._queue.full():
                error = f"{PENDING_MAX} problems wait for the solver already"
                self._deliver(sender, Solved(message.call_id, error=error, kind=ErrorKind.REFUSED))
                return
            case Solve():
                until_s = asyncio.get_running_loop().time() + message.deadline_s
                self._queue.put_nowait(_Waiting(message, sender, until_s))
            case _:
                return
        if self._serving is None or self._serving.done():
            self._serving = asyncio.get_running_loop().create_task(self._serve())

    async def close(self) -> None:
        """End the process. Waiting problems get no answer."""
        if self._serving is not None:
            self._serving.cancel()
            with suppress(asyncio.CancelledError):
                await self._serving
        await self._end()

    async def _serve(self) -> None:
        """Solve the problems in order, until none has come for `idle_s`."""
        while not self._queue.empty():  # one may come while the process ends
            with suppress(TimeoutError):
                while True:
                    waiting = await asyncio.wait_for(self._queue.get(), self._idle_s)
                    if waiting is not None:
                        self._deliver(waiting.sender, await self._answer(waiting))
                    else:
                        with suppress(OSError):  # the first problem will report the error
                            await self._started()
            await self._end()

    async def _answer(self, waiting: _Waiting) -> Solved:
        request = waiting.request
        left_s = max(waiting.until_s - asyncio.get_running_loop().time(), 0.001)
        reply: Reply | None = None
        try:
            async with asyncio.timeout(left_s):
                reply = await self._exchange(Request(request.problem, request.budget, left_s))
        except TimeoutError:
            error, kind = f"it did not answer within {request.deadline_s:g} s", ErrorKind.UNREACHABLE
        except (OSError, asyncio.IncompleteReadError, msgspec.MsgspecError) as why:
            error, kind = f"its process failed: {why}", ErrorKind.OPERATION_FAILED
        finally:
            if reply is None:  # a late reply would be taken for that of the next problem
                await self._end()
        if reply is None:
            return Solved(request.call_id, error=error, kind=kind)
        return Solved(request.call_id, reply.solution, reply.error, reply.kind)

    async def _exchange(self, request: Request) -> Reply:
        process = await self._started()
        assert process.stdin is not None
        assert process.stdout is not None
        process.stdin.write(frame(request))
        await process.stdin.drain()
        (length,) = PIPE_FRAMES.header.unpack(await process.stdout.readexactly(PIPE_FRAMES.header.size))
        return _REPLY.decode(await process.stdout.readexactly(length))

    async def _started(self) -> Process:
        if self._process is not None and self._process.returncode is not None:
            await self._end()
        if self._process is None:
            self._process = await asyncio.create_subprocess_exec(*self._command, stdin=PIPE, stdout=PIPE)
        return self._process

    async def _end(self) -> None:
        process = self._process
        if process is not None:
            with suppress(ProcessLookupError):
                process.kill()
            assert process.stdin is not None
            process.stdin.close()
            await process.communicate()
            self._process = None

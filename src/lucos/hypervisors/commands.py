"""Runs commands in guests through qemu-guest-agent: starts each one, then polls until it has ended."""

from __future__ import annotations

import asyncio
import secrets
import time
from base64 import b64decode, b64encode
from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Any

from lucos.actors.ports import Ran, RunCommand
from lucos.errors import (
    EnvironmentMissing,
    InputError,
    LucError,
    OperationFailed,
    Refused,
    ResultLost,
    UnknownObject,
)
from lucos.hypervisors.guest_agent import ANSWER_S, GuestAgents, NoAgent, NoAnswer, Rejected

# Both streams, in base64, must fit into one message between agents.
STREAM_BYTES_MAX = 1024 * 1024
# With twice as much, a request gets stuck between libvirt and qemu-guest-agent.
SEND_BYTES_MAX = 90 * 1024
_STATUS, _CLONE = "guest-exec-status", "luc-clone"
_CLONE_S = 60
_FIRST_S, _LAST_S = 0.04, 1.0
"""Shortest and longest pause between polls. qemu-guest-agent does not report that a command has ended."""
# The line comes by standard input, so that no shell's quotes are needed. The guest cuts the output, as
# libvirt drops an answer of more than 4 MiB.
_SHELL = f"""line=$(cat); exec </dev/null 5>&1
first() {{ head -c {STREAM_BYTES_MAX + 1}; exec cat >/dev/null; }}
run() {{ sh -c "$line" 3>&- 4>&- 5>&-; echo $? >&4; }}
exit $({{ {{ run 2>&1 >&3 | first >&2; }} 3>&1 | first >&5; }} 4>&1)"""


class Commands:
    def __init__(self, agents: GuestAgents, lacks_agent: Callable[[str], bool]) -> None:
        self._agents, self._lacks_agent = agents, lacks_agent
        self._running = 0

    async def run(self, request: RunCommand, expected_s: float = 0.0) -> Ran:
        """Run the command line, or wait for the process of an earlier one, for at most `for_s`.

        The first poll comes after `expected_s`.
        """
        self._running += 1
        try:
            until_s = time.monotonic() + request.for_s
            if request.pid:
                return await self._wait(request.vm, request.pid, until_s)
            pid = await self._begin(request)
            await asyncio.sleep(min(expected_s, _LAST_S))
            with suppress(UnknownObject, Refused):  # It has moved or paused: the line must not run again.
                return await self._wait(request.vm, pid, until_s)
            return Ran(pid)
        finally:
            self._running -= 1

    async def identify(self, vm: str, identity: Mapping[str, bytes]) -> bool:
        """Let the mini guest's agent set the identity of a clone. False if the guest has another agent."""
        fields = {name: b64encode(value).decode() for name, value in identity.items()}
        try:
            await self._ask(vm, _CLONE, fields, _CLONE_S)
        except Refused:
            return False
        return True

    async def _wait(self, vm: str, pid: int, until_s: float) -> Ran:
        began_s = time.monotonic()
        while True:
            # Polling takes CPU from the commands, so poll less often when many run.
            await asyncio.sleep(min(max(_FIRST_S * self._running, (time.monotonic() - began_s) / 3), _LAST_S))
            status = await self._ask(vm, _STATUS, {"pid": pid})
            if status["exited"]:
                out, err = (b64decode(status.get(name, "")) for name in ("out-data", "err-data"))
                # Report death by a signal as shells do: 128 + its number.
                code = status.get("exitcode", 128 + status.get("signal", 0))
                cut = max(len(out), len(err)) > STREAM_BYTES_MAX
                return Ran(pid, code, out[:STREAM_BYTES_MAX], err[:STREAM_BYTES_MAX], cut)
            if time.monotonic() > until_s:
                return Ran(pid)

    async def _begin(self, request: RunCommand) -> int:
        line = request.line.encode()
        if len(line) > SEND_BYTES_MAX:
            hint = "luc cp copies a script to the guest"
            raise InputError(f"a command has {SEND_BYTES_MAX >> 10} KiB at most", hint=hint)
        if request.data:
            # qemu-guest-agent creates files that anyone may read and write, so use root's folder.
            path = f"/root/.luc-input-{secrets.token_hex(8)}"
            await self._write(request.vm, path, request.data)
            line = f"exec <{path}; rm {path}\n".encode() + line
        shell = {"path": "/bin/sh", "arg": ["-c", _SHELL], "capture-output": True}
        begun = await self._ask(request.vm, "guest-exec", {**shell, "input-data": b64encode(line).decode()})
        return int(begun["pid"])

    async def _write(self, vm: str, path: str, data: bytes) -> None:
        file = {"handle": await self._ask(vm, "guest-file-open", {"path": path, "mode": "w"})}
        try:
            for at in range(0, len(data), SEND_BYTES_MAX):
                piece = b64encode(data[at : at + SEND_BYTES_MAX]).decode()
                await self._ask(vm, "guest-file-write", {**file, "buf-b64": piece})
            await self._ask(vm, "guest-file-close", file)
        except LucError:
            with suppress(LucError):
                await self._begin(RunCommand(0, vm, f"rm {path}"))
                await self._ask(vm, "guest-file-close", file)
            raise

    async def _ask(self, vm: str, command: str, arguments: dict[str, Any], timeout_s: int = ANSWER_S) -> Any:
        try:
            return await self._agents.ask(vm, command, arguments, timeout_s)
        except Rejected as error:
            # The agent says "disabled" while a checkpoint freezes it.
            if command == _STATUS and "disabled" not in error.said:
                raise ResultLost("the result is lost: its guest may have rebooted") from None
            # The mini guest's agent names an errno when it knows the command and fails.
            if command == _CLONE and "errno" not in error.said:
                raise Refused(error.said) from None
            raise
        except (NoAgent, NoAnswer):
            if self._lacks_agent(vm):
                said = f"{vm}: its guest has booted, and runs no qemu-guest-agent"
                raise EnvironmentMissing(said, hint="luc exec --ssh works without it") from None
            hint = "it may be booting or hung; if it lacks qemu-guest-agent, use luc exec --ssh"
            raise OperationFailed(f"{vm}: its guest has no agent that answers", hint=hint) from None

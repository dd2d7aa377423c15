"""Channels to a guest: commands over its virtio-serial port, with one answer line each, and its console."""

from __future__ import annotations

import asyncio
import os
import secrets
import tty
from pathlib import Path

from lucos.common.errors import InputError, OperationFailed, Unreachable

# A guest announces with this prefix that it is up. Such a line may come at any moment.
ANNOUNCEMENT = "lucos-guest "


async def ask_guest(socket: Path, vm: str, command: str, timeout_s: float = 8.0) -> str:
    """Send `command` and return what follows `ok` in the guest's answer.

    Raises `Unreachable` when the guest does not answer in time, `InputError` when it answers `error`.
    """
    try:
        async with asyncio.timeout(timeout_s):
            reader, writer = await asyncio.open_unix_connection(str(socket))
            try:
                # Announcements and answers to callers that gave up may still be in the line before ours.
                token = secrets.token_hex(4)
                writer.write(f"ping {token}\n{command}\n".encode())
                while not (await _line(reader)).startswith(f"ok {token}"):
                    pass
                while (answer := await _line(reader)).startswith(ANNOUNCEMENT):
                    pass
            finally:
                writer.close()
    except TimeoutError:
        raise Unreachable(
            f"the guest {vm} did not answer within {timeout_s:g} s",
            hint=f"it may still boot: luc console {vm} shows it",
        ) from None
    except (OSError, EOFError, asyncio.LimitOverrunError) as error:
        raise Unreachable(f"the guest port of {vm} cannot be used: {error}") from None
    verdict, _, rest = answer.partition(" ")
    if verdict == "ok":
        return rest
    if verdict == "error":
        raise InputError(f"the guest {vm} refuses: {rest}")
    raise OperationFailed(f"the guest {vm} answered {answer[:80]!r}")


async def _line(reader: asyncio.StreamReader) -> str:
    return (await reader.readuntil(b"\n")).decode(errors="replace").rstrip("\r\n")


def open_console(path: Path, vm: str) -> int:
    """An open file descriptor of a guest's serial line, raw; the caller closes it. Raises `Unreachable`."""
    try:
        fd = os.open(path, os.O_RDWR | os.O_NOCTTY | os.O_NONBLOCK)
    except OSError as error:
        raise Unreachable(f"the console of {vm} cannot be opened: {error}") from None
    tty.setraw(fd)
    return fd

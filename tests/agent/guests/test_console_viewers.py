"""Several viewers of one serial line."""

from __future__ import annotations

import asyncio
import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

from lucos.agent.guests.console import BACKLOG_BYTES_MAX, Terminal
from lucos.hypervisors.common.guest.channels import open_console
from lucos.lab.processes import PATIENCE_S


@asynccontextmanager
async def serial_line(viewers: int) -> AsyncIterator[list[Terminal]]:
    """The guest's end, and the viewers."""
    guest, host = os.openpty()
    fds = [guest, *(open_console(Path(os.ttyname(host)), "web") for _ in range(viewers))]
    os.close(host)
    ends = [Terminal(fd) for fd in fds]
    try:
        async with asyncio.timeout(PATIENCE_S):
            yield ends
    finally:
        for end in ends:
            await end.close()


async def line_of(viewer: Terminal) -> bytes:
    seen = b""
    while not seen.endswith(b"\n"):
        seen += await viewer.read()
    return seen


def test_each_viewer_sees_all_of_its_guest_and_nothing_of_another() -> None:
    async def story() -> None:
        async with serial_line(2) as (web, anna, ben), serial_line(1) as (db, cleo):
            seen = await asyncio.gather(line_of(anna), line_of(ben), web.write(b"web\n"))
            assert seen[0] == seen[1] == b"web\n"
            await db.write(b"db\n")
            assert await line_of(cleo) == b"db\n"

    asyncio.run(story())


def test_a_viewer_that_hangs_holds_nobody_up_and_takes_bounded_memory() -> None:
    async def story() -> None:
        said = b"tick " * BACKLOG_BYTES_MAX + b"\n"
        async with serial_line(2) as (web, anna, hanging):
            assert (await asyncio.gather(line_of(anna), web.write(said)))[0] == said
            assert await line_of(hanging) == said[-BACKLOG_BYTES_MAX:]

    asyncio.run(story())

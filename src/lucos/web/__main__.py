"""The server process: reads a `ServerTask`, prints a startup error or "", and exits at EOF on stdin."""

from __future__ import annotations

import asyncio
import logging
import os
import signal
import sys

import msgspec

from lucos.api.web import ServerTask
from lucos.common.errors import LucError
from lucos.common.jsonlines import print_line
from lucos.web.app import make_app
from lucos.web.listener import Listener


async def _serve(task: ServerTask) -> None:
    try:
        listener = Listener(task, make_app(task))
    except LucError as error:
        print_line(error.in_full)
        return
    ended = asyncio.Event()
    asyncio.get_running_loop().add_reader(sys.stdin.fileno(), ended.set)
    print_line("")
    await listener.serve(ended)
    os._exit(0)  # uvicorn would log each open request as a defect


if __name__ == "__main__":
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # Ctrl-C is for the agent
    logging.basicConfig(level=logging.WARNING, format="%(name)s: %(message)s")
    # Unauthenticated clients must not fill the log with bad requests.
    for name in ("uvicorn.error", "asyncio"):
        logging.getLogger(name).setLevel(logging.ERROR)
    asyncio.run(_serve(msgspec.json.decode(sys.stdin.buffer.readline(), type=ServerTask)))

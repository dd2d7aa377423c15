"""`luc agent`: the process. Logs, signals, exit codes."""

from __future__ import annotations

import asyncio
import logging
import os
import signal
import sys
import threading
from logging.handlers import RotatingFileHandler

import msgspec

from lucos.actors.process import set_up_process
from lucos.api.errors import clear_ending, write_ending
from lucos.common.errors import LucError, OperationFailed
from lucos.common.housekeeping import start_housekeeping
from lucos.common.thread_pool import ThreadPool
from lucos.control.config import AgentConfig
from lucos.registry.encoding import clear_document_cache

# The agent's supervisor kills it 15 s after asking it to stop.
STOPPING_S = 12.0
LOG_BYTES_MAX = 32 << 20


class _JsonLines(logging.Formatter):
    """One JSON object a line: time, level, logger, message, and the traceback of a defect."""

    def format(self, record: logging.LogRecord) -> str:
        entry = {
            "time_s": round(record.created, 3),
            "level": record.levelname.lower(),
            "logger": record.name,
            "message": record.getMessage(),
        }
        if record.exc_info:
            entry["traceback"] = self.formatException(record.exc_info)
        return msgspec.json.encode(entry).decode()


def _set_up_logs(path: str) -> None:
    handler: logging.Handler
    if path:
        handler = RotatingFileHandler(path, maxBytes=LOG_BYTES_MAX, backupCount=1, delay=True)
    else:
        handler = logging.StreamHandler(sys.stderr)
    handler.setFormatter(_JsonLines())
    logging.basicConfig(level=logging.INFO, handlers=[handler], force=True)


async def _serve(config: AgentConfig) -> None:
    from lucos.agent.daemon import Daemon
    from lucos.agent.tables import TABLES
    from lucos.sites.split.participant import Participant
    from lucos.sites.split.services import SplitServices

    if (participant := Participant(SplitServices(config, TABLES))).held:
        participant.await_outcome()
    agent = Daemon(config)
    loop = asyncio.get_running_loop()
    loop.set_default_executor(ThreadPool(thread_name_prefix="asyncio"))
    for number in (signal.SIGTERM, signal.SIGINT):
        loop.add_signal_handler(number, agent.stop_soon)
    try:
        await agent.start()
        clear_ending(config.agent.socket)
        await agent.stopped.wait()
        timer = _stop_in_time(1 if agent.failure or agent.refusal or agent.splitter.holds else 0)
    finally:
        await agent.close()
    if agent.refusal is not None:
        raise agent.refusal
    if agent.failure is not None:
        raise OperationFailed(f"the agent stopped: {agent.failure}", hint="luc doctor checks this host")
    if agent.splitter.holds:
        timer.cancel()
        for number in (signal.SIGTERM, signal.SIGINT):
            loop.remove_signal_handler(number)
        agent.splitter.participant.hold()
        agent.splitter.participant.await_outcome()
        os.execv(sys.executable, sys.orig_argv)


def _stop_in_time(code: int) -> threading.Timer:
    """Force the exit after `STOPPING_S`, in case threads still wait for libvirt or for disks."""

    def give_up() -> None:
        names = sorted({thread.name for thread in threading.enumerate()})
        logging.getLogger("lucos.agent").warning("the agent exits with these threads: %s", ", ".join(names))
        os._exit(code)

    timer = threading.Timer(STOPPING_S, give_up)
    timer.daemon = True
    timer.start()
    return timer


def run(config: AgentConfig) -> None:
    """Run the agent until SIGTERM or SIGINT; raises classes of lucos.common.errors when it cannot."""
    set_up_process()
    start_housekeeping(clear_document_cache)
    _set_up_logs(config.agent.log)
    try:
        asyncio.run(_serve(config))
    except LucError as error:
        logging.getLogger("lucos.agent").critical("%s %s", error.message, error.hint)
        write_ending(config.agent.socket, error)
        raise

"""Screens that refresh, such as that of `luc top`."""

from __future__ import annotations

import os
import select
import shutil
import sys
import time
from collections.abc import Callable
from concurrent.futures import Future, wait
from contextlib import suppress
from functools import partial
from threading import Thread
from typing import TypeVar

from lucos.api import requests
from lucos.api.answers import NodeRow
from lucos.api.client import Client
from lucos.cli.output.columns import NODE_COLUMNS, VM_COLUMNS
from lucos.cli.output.render import Column, event_line, rows_for_people
from lucos.cli.output.terminal import key_by_key
from lucos.common.errors import LucError, Unreachable
from lucos.common.plain import one_line
from lucos.model import Event

EVENTS_SHOWN = 8
SLOW_S = 0.25
_BAR_CELLS = 12

T = TypeVar("T")
Draw = Callable[[], list[str]]


def _bar(row: NodeRow) -> str:
    whole = row.cpu_capacity_pct
    filled = round(min(1.0, row.cpu_demand_pct / whole) * _BAR_CELLS) if whole > 0 else 0
    return "█" * filled + "░" * (_BAR_CELLS - filled)


def _load_style(row: NodeRow) -> str:
    share = row.cpu_demand_pct / row.cpu_capacity_pct if row.cpu_capacity_pct > 0 else 0.0
    return "red" if share > 1 else "yellow" if share > 0.75 else "green"


_SHOWN = [column for column in NODE_COLUMNS if column.title != "ADDRESS"]
_HOST_COLUMNS = (*_SHOWN[:3], Column("LOAD", _bar, _load_style, keep=True), *_SHOWN[3:])


def _begin(work: Callable[[], T]) -> Future[T]:
    """As an executor's `submit`, but ctrl-C does not wait for the thread."""
    future: Future[T] = Future()

    def run() -> None:
        try:
            future.set_result(work())
        except Exception as error:
            future.set_exception(error)

    Thread(target=run, daemon=True).start()
    return future


def with_preview(ask: Callable[[bool], T], lines: Callable[[T], list[str]]) -> T:
    """Return `ask(False)`. While that waits for slow hosts, show the quick `ask(True)` as a preview."""
    whole = _begin(partial(ask, False))
    if not wait([whole], SLOW_S).done:
        from rich.live import Live
        from rich.text import Text

        with suppress(LucError):  # the full request reports errors
            # Live can only erase what fits on the screen.
            shown = ["waiting for more hosts", *lines(ask(True))][: shutil.get_terminal_size().lines - 1]
            with Live(Text.from_ansi("\n".join(shown), no_wrap=True), transient=True, auto_refresh=False):
                wait([whole])
    return whole.result()


def picture(client: Client, quick: bool = False) -> list[str]:
    """One frame of `luc top`: a summary, the hosts, the VMs by CPU demand, and the latest events."""
    warnings: list[Event] = []
    past: list[Event] = []
    latest = requests.Events(since_s=0.0, limit=EVENTS_SHOWN, near=True)
    events = _begin(lambda: None if quick else client.call(latest, on_event=past.append))
    hosts = _begin(lambda: client.call(requests.Nodes(quick), on_event=warnings.append))
    vms = sorted(client.call(requests.Ps(quick=quick)), key=lambda row: (-row.cpu_demand_pct, row.id))
    nodes, _ = hosts.result(), events.result()
    overloaded = [node.name for node in nodes if node.violation]
    alive = sum(node.status == "alive" for node in nodes)
    summary = (
        f"{time.strftime('%H:%M:%S')}  {alive} of {len(nodes)} hosts alive,  "
        f"{sum(vm.state == 'running' for vm in vms)} of {len(vms)} VMs run,  "
        f"{sum(bool(vm.migrating_to) for vm in vms)} migrate,  "
        f"violations: {', '.join(overloaded) or 'none'}"
    )
    return [
        summary,
        *(one_line(warning.text) for warning in warnings),
        "",
        *rows_for_people(nodes, _HOST_COLUMNS),
        "",
        *(rows_for_people(vms, VM_COLUMNS) if vms else ["no VM"]),
        "",
        *(event_line(event, sys.stdout) for event in past[-EVENTS_SHOWN:]),
    ]


def watch(draw: Draw, *, first: Draw | None = None, interval_s: float = 1.0) -> None:
    """Redraw until q or ctrl-C. While the agent is unreachable, show the error and retry."""
    from rich.console import Console
    from rich.live import Live
    from rich.text import Text

    def drawn(how: Draw) -> list[str]:
        try:
            return how()
        except Unreachable as error:
            return [f"{time.strftime('%H:%M:%S')}  {error.message}", error.hint]

    console = Console()
    with key_by_key(raw=False) as keyboard:
        lines = drawn(first or draw)
        with Live(console=console, screen=True, auto_refresh=False) as screen:
            while True:
                # What does not fit at the bottom is cut: hosts come first.
                text = Text.from_ansi("\n".join(lines[: console.height]), no_wrap=True, overflow="ellipsis")
                screen.update(text, refresh=True)
                ready, _, _ = select.select([sys.stdin] if keyboard else [], [], [], interval_s)
                if ready and os.read(sys.stdin.fileno(), 1) in b"qQ":
                    return
                lines = drawn(draw)

"""Handles a host's VMs when the machine shuts down. The systemd units call it.

`python -m lucos.agent.leaving guests CONFIG` asks the agent to migrate or suspend the VMs. After the agent
has stopped, `frozen CONFIG` ends the VMs that could not be asked; they boot again with the host.
"""

from __future__ import annotations

import sys
import time
from collections.abc import Callable
from pathlib import Path

from lucos.agent.config import AgentConfig, load_config
from lucos.agent.disks import hypervisor_settings
from lucos.api import requests
from lucos.api.client import Client
from lucos.common.child_processes import run_program
from lucos.common.errors import LucError
from lucos.common.plain import one_line
from lucos.hypervisors.watchdog import RecordsWatchdog, Watchdog
from lucos.model import Event
from lucos.model.events import PROGRESS_KINDS

# Minimum interval between progress lines for one VM.
PROGRESS_S = 10.0


def shuts_down() -> bool:
    """Whether the whole system is shutting down, rather than one unit."""
    return run_program("systemctl", "is-system-running", check=False).stdout.strip() == "stopping"


def progress_printer(say: Callable[[str], None]) -> Callable[[Event], None]:
    """Return a callback that prints events, and rate-limits progress events per subject."""
    due_s: dict[str, float] = {}

    def tell(event: Event) -> None:
        if event.kind in PROGRESS_KINDS:
            if time.monotonic() < due_s.get(event.subject, 0.0):
                return
            due_s[event.subject] = time.monotonic() + PROGRESS_S
        about = "" if event.text.startswith(f"{event.subject} ") else f"{event.subject}: "
        say(one_line(f"{about}{event.text}"))

    return tell


def evacuate(config: AgentConfig) -> None:
    """Ask the agent to empty this host, and print its events and the VMs that failed."""
    client, tell = (
        Client(config.agent.socket),
        progress_printer(lambda line: print(f"luc: {line}", flush=True)),
    )
    for outcome in client.call(requests.Evacuate(), on_event=tell):
        if not outcome.ok:
            print(f"luc: {outcome.vm} boots again when this host is back: {outcome.error}", flush=True)


def main(what: str, path: str) -> None:
    if not shuts_down():
        return
    try:
        config = load_config(Path(path))
        if what == "guests":
            evacuate(config)
        else:
            settings = hypervisor_settings(config)
            Watchdog(settings.guard).end_frozen()
            RecordsWatchdog(settings.guard, settings.records).end_frozen()
    except LucError as error:
        print(f"luc: {error.message}", flush=True)


if __name__ == "__main__":
    main(*sys.argv[1:])

"""Handles a host's VMs when the machine shuts down. The systemd units call it.

`python -m lucos.agent.leaving guests CONFIG` asks the agent to migrate or suspend the VMs. After the agent
has stopped, `frozen CONFIG` ends the VMs that could not be asked; they boot again with the host.
"""

from __future__ import annotations

import sys
from pathlib import Path

from lucos.api import requests
from lucos.api.client import Client
from lucos.cluster.disk_service import hypervisor_settings
from lucos.common.child_processes import run_program
from lucos.common.errors import LucError
from lucos.control.config import AgentConfig, load_config
from lucos.control.event_log import progress_printer
from lucos.hypervisors.watchdog import RecordsWatchdog, Watchdog


def shuts_down() -> bool:
    """Whether the whole system is shutting down, rather than one unit."""
    return run_program("systemctl", "is-system-running", check=False).stdout.strip() == "stopping"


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

"""Allows one upgrade at a time. Two could take two hosts down at once."""

from __future__ import annotations

import fcntl
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from lucos.api import requests
from lucos.api.client import Client
from lucos.common.errors import LucError, Refused
from lucos.registry.table import Table

LEAD_S = 60.0
UPGRADE_LEADER = Table("upgrade", bytes)
"""The host that runs `luc cluster upgrade` holds this record's lease."""
FOR_REBOOT = "the reboot of"
"""Part of the holder's name if `luc host reboot` holds that lease."""


@contextmanager
def leading(socket: str, site: str = "") -> Iterator[None]:
    """Hold a site's upgrade lock. Raises `Refused` while another upgrade runs on any host."""
    client, over = Client(socket, site), threading.Event()

    def renew() -> None:
        while not over.wait(LEAD_S / 6):
            with suppress(LucError):  # the local agent is restarting
                client.call(requests.LeadUpgrade(LEAD_S))

    client.call(requests.Ping())
    with Path(client.path).with_name("upgrade.lock").open("w") as lock:
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            raise Refused(
                "luc cluster upgrade runs on this host already", hint="wait for it, or end it"
            ) from None
        client.call(requests.LeadUpgrade(LEAD_S))
        renewing = threading.Thread(target=renew, daemon=True)
        renewing.start()
        try:
            yield
        finally:
            over.set()
            renewing.join()
            with suppress(LucError):
                client.call(requests.LeadUpgrade(0.0))

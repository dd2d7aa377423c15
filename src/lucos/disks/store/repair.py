"""Restores missing copies when hosts that store images join, leave or fail."""

from __future__ import annotations

import logging
import subprocess
import time
from collections.abc import Callable, Sequence
from threading import Event

import msgspec

from lucos.disks.store.keepers import Keepers
from lucos.images.stores import NoObject
from lucos.model.ready import ready

AGAIN_S = 300.0
"""After a try that failed, as when there is no room."""
MISSED_S = 21_600.0
"""How often to look for what a host has missed that was silent for a moment."""
MENDED = "mended"
"""The record of type `Mended`."""

log = logging.getLogger("lucos.images")


@ready
class Mended(msgspec.Struct, frozen=True):
    """All copies were there `among` these hosts; those that are `behind` were silent since.

    `sites` are where they were then, unless they had none.
    """

    among: frozenset[str] = frozenset()
    behind: frozenset[str] = frozenset()
    sites: dict[str, str] = {}


class Repairer:
    """`look` is called now and again after that of the `keepers`; `command` makes good what is missing."""

    def __init__(self, keepers: Keepers, command: Callable[[], Sequence[str]]) -> None:
        self._keepers = keepers
        self._command = command
        self._process: subprocess.Popen[bytes] | None = None
        self._aim = Mended()
        self._replaced: set[str] = set()
        self._requested = Event()
        self._again_s = 0.0
        self._due_s = time.monotonic() + MISSED_S

    def request(self) -> None:
        """Have the next `look` start a repair on this host. May be called from any thread."""
        self._requested.set()

    def look(self) -> None:
        """Start a repair or check on it. Unasked, only the first keeper repairs. Raises `StoreFailed`."""
        keepers = self._keepers
        if self._process is not None:
            if self._process.poll() is None:
                return
            if self._process.returncode == 0:
                self._write(self._aim)
            else:
                self._again_s = self._due_s = time.monotonic() + AGAIN_S
            self._process = None
            return
        here = keepers.heard & keepers.staying
        requested = self._requested.is_set()
        if not here or not (requested or min(here) == keepers.node) or time.monotonic() < self._again_s:
            return
        mended = self._read()
        behind = mended.behind | (mended.among & keepers.listed.keys()) - here
        if behind != mended.behind:
            self._write(Mended(mended.among, behind, mended.sites))
        came = here & behind or here - mended.among
        went = mended.among - keepers.listed.keys() or keepers.lost - self._replaced
        sites = {node: site for node, site in keepers.sites_of(here).items() if site}
        moved = any(sites.get(node) != mended.sites.get(node) for node in here)
        self._replaced &= keepers.lost
        if requested or came or went or moved or time.monotonic() > self._due_s:
            self._requested.clear()
            self._due_s = time.monotonic() + MISSED_S
            log.info("copies of images are made among %s", ", ".join(sorted(here)))
            self._aim, self._replaced = Mended(frozenset(here), sites=sites), keepers.lost
            self._process = subprocess.Popen(self._command(), stdin=subprocess.DEVNULL)

    def sites(self) -> list[str]:
        """Those over which copies were last spread, and whose hosts have missed nothing since.

        With fewer than two, the loss of a site takes images along. Raises `StoreFailed`.
        """
        mended = self._read()
        nodes = (mended.among - mended.behind) & self._keepers.heard & self._keepers.staying
        return sorted({mended.sites.get(node, "") for node in nodes})

    def wait(self, timeout_s: float | None = None) -> bool:
        """Until what is under way has ended; whether there was something, and it was done."""
        try:
            return self._process is not None and self._process.wait(timeout_s) == 0
        except subprocess.TimeoutExpired:
            return False

    def close(self) -> None:
        if self._process is not None:
            self._process.terminate()
            self._process.wait()
            self._process = None

    def _read(self) -> Mended:
        try:
            return msgspec.json.decode(self._keepers.records.get(MENDED), type=Mended)
        except NoObject:
            return Mended()

    def _write(self, mended: Mended) -> None:
        self._keepers.records.put([(MENDED, msgspec.json.encode(mended))])

"""Restores missing copies when hosts that store images join, leave or fail."""

from __future__ import annotations

import logging
import subprocess
import time
from collections.abc import Callable, Sequence
from threading import Event

import msgspec

from lucos.disks.store.storage_hosts import Keepers
from lucos.images.stores import NoObject
from lucos.model.ready import ready

RETRY_S = 300.0
"""Retry delay after a failed repair, for example on a full store."""
MISSED_S = 21_600.0
"""Interval of routine repairs, which restore copies missed during brief outages."""
MENDED = "mended"
"""The record of type `Mended`."""

log = logging.getLogger("lucos.images")


@ready
class Mended(msgspec.Struct, frozen=True):
    """The last complete repair ran `among` these hosts. The hosts `behind` have been unreachable since.

    `sites` has their sites at that time, if any.
    """

    among: frozenset[str] = frozenset()
    behind: frozenset[str] = frozenset()
    sites: dict[str, str] = {}


class Repairer:
    """Runs `command` to restore missing copies. Call `look` periodically, after refreshing `keepers`."""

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
        """Start or poll a repair.

        Unless requested, only the first storage host repairs. Raises `StoreFailed`.
        """
        keepers = self._keepers
        if self._process is not None:
            if self._process.poll() is None:
                return
            if self._process.returncode == 0:
                self._write(self._aim)
            else:
                self._again_s = self._due_s = time.monotonic() + RETRY_S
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
        """The sites over which copies were last spread, and whose hosts have missed no writes since.

        With fewer than two, losing a site loses images. Raises `StoreFailed`.
        """
        mended = self._read()
        nodes = (mended.among - mended.behind) & self._keepers.heard & self._keepers.staying
        return sorted({mended.sites.get(node, "") for node in nodes})

    def wait(self, timeout_s: float | None = None) -> bool:
        """Wait for the running repair. Returns whether there was one and it succeeded."""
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

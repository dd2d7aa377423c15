"""Restores missing copies when hosts that store images join, leave or fail."""

from __future__ import annotations

import logging
import subprocess
import time
from collections.abc import Callable, Sequence
from threading import Event

import msgspec

from lucos.disks.store.storage_hosts import StorageHosts
from lucos.images.stores import NoObject
from lucos.model.ready import ready

RETRY_S = 300.0
"""Retry delay after a failed repair, for example on a full store."""
MISSED_S = 21_600.0
"""Interval of routine repairs, which restore copies missed during brief outages."""
REPAIR_RECORD = "mended"
"""The record of type `RepairRecord`."""

log = logging.getLogger("lucos.images")


@ready
class RepairRecord(msgspec.Struct, frozen=True):
    """The last complete repair ran `among` these hosts. The hosts `behind` have been unreachable since.

    `sites` has their sites at that time, if any.
    """

    among: frozenset[str] = frozenset()
    behind: frozenset[str] = frozenset()
    sites: dict[str, str] = {}


class Repairer:
    """Runs `command` to restore missing copies.

    Call `poll` periodically, after refreshing `storage_hosts`.
    """

    def __init__(self, storage_hosts: StorageHosts, command: Callable[[], Sequence[str]]) -> None:
        self._storage_hosts = storage_hosts
        self._command = command
        self._process: subprocess.Popen[bytes] | None = None
        self._aim = RepairRecord()
        self._replaced: set[str] = set()
        self._requested = Event()
        self._again_s = 0.0
        self._due_s = time.monotonic() + MISSED_S

    def request(self) -> None:
        """Have the next `poll` start a repair on this host. May be called from any thread."""
        self._requested.set()

    def poll(self) -> None:
        """Start or poll a repair.

        Unless requested, only the first storage host repairs. Raises `StoreFailed`.
        """
        storage_hosts = self._storage_hosts
        if self._process is not None:
            if self._process.poll() is None:
                return
            if self._process.returncode == 0:
                self._write(self._aim)
            else:
                self._again_s = self._due_s = time.monotonic() + RETRY_S
            self._process = None
            return
        here = storage_hosts.heard & storage_hosts.staying
        requested = self._requested.is_set()
        if not here or not (requested or min(here) == storage_hosts.node) or time.monotonic() < self._again_s:
            return
        repair = self._read()
        behind = repair.behind | (repair.among & storage_hosts.listed.keys()) - here
        if behind != repair.behind:
            self._write(RepairRecord(repair.among, behind, repair.sites))
        came = here & behind or here - repair.among
        went = repair.among - storage_hosts.listed.keys() or storage_hosts.lost - self._replaced
        sites = {node: site for node, site in storage_hosts.sites_of(here).items() if site}
        moved = any(sites.get(node) != repair.sites.get(node) for node in here)
        self._replaced &= storage_hosts.lost
        if requested or came or went or moved or time.monotonic() > self._due_s:
            self._requested.clear()
            self._due_s = time.monotonic() + MISSED_S
            log.info("copies of images are made among %s", ", ".join(sorted(here)))
            self._aim, self._replaced = RepairRecord(frozenset(here), sites=sites), storage_hosts.lost
            self._process = subprocess.Popen(self._command(), stdin=subprocess.DEVNULL)

    def sites(self) -> list[str]:
        """The sites over which copies were last spread, and whose hosts have missed no writes since.

        With fewer than two, losing a site loses images. Raises `StoreFailed`.
        """
        repair = self._read()
        nodes = (repair.among - repair.behind) & self._storage_hosts.heard & self._storage_hosts.staying
        return sorted({repair.sites.get(node, "") for node in nodes})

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

    def _read(self) -> RepairRecord:
        try:
            return msgspec.json.decode(self._storage_hosts.records.get(REPAIR_RECORD), type=RepairRecord)
        except NoObject:
            return RepairRecord()

    def _write(self, repair: RepairRecord) -> None:
        self._storage_hosts.records.put([(REPAIR_RECORD, msgspec.json.encode(repair))])

"""The disks of VMs that have ended: each goes to the store as a whole, then this host forgets it.

A file beside the disk says so until that is done, whatever becomes of this process or of the store meanwhile.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from threading import Event, Semaphore

from lucos.errors import LucError, Refused
from lucos.images.serving.beginning import BEGUN
from lucos.images.serving.lives import Lives, said
from lucos.images.stores import StoreAway
from lucos.model.datadisk import OF_DISK

ENDED = ".ended"
"""Ends the name of the file beside a disk whose VM has ended: it names the VM and the image it began with."""
DISKS_MAX = 1024
AT_ONCE = 4
"""Of them go to the store at once; the others wait."""
RETRY_S = 5.0
ELSEWHERE_S = 10.0
"""For what a VM wrote on another host to reach the store."""
LOOK_S = 0.2

log = logging.getLogger(__name__)


class Endings:
    """`keep(disk, vm, image)` has all of a disk be in the store, `finish(disk, vm)` forgets it here."""

    def __init__(
        self,
        folder: Path,
        lives: Lives,
        keep: Callable[[str, str, str], None],
        finish: Callable[[str, str], None],
    ) -> None:
        self._folder = folder
        self._lives = lives
        self._keep = keep
        self._finish = finish
        self._threads = ThreadPoolExecutor(DISKS_MAX, "ending")
        self._turns = Semaphore(AT_ONCE)
        self._over: dict[str, Event] = {}
        self._closing = Event()

    def begin(self, disk: str, vm: str = "", image: str = "") -> None:
        """The VM has ended. Returns at once; see `wait`."""
        if not self.has(disk):
            self._mark(disk).write_text(f"{vm}\n{image}")
        if disk not in self._over:
            self._over[disk] = Event()
            self._threads.submit(self._work, disk)

    def has(self, disk: str) -> bool:
        """Whether its VM has ended."""
        return self._mark(disk).exists()

    def wait(self, disk: str, timeout_s: float) -> bool:
        """Wait until this host has nothing of the disk; whether that is so."""
        over = self._over.get(disk)
        return over is None or over.wait(timeout_s)

    def left_by(self, vm: str) -> str:
        """The disk here that the VM left and that is not in the store yet. Without one, wait for others."""
        for mark in self._folder.glob(f"*{ENDED}"):
            with suppress(FileNotFoundError, Refused):  # it has just gone, or the VM had a later one
                if mark.read_text().startswith(f"{vm}\n"):
                    with suppress(StoreAway):
                        if not mark.with_suffix(BEGUN).exists():
                            self._lives.check(vm, mark.stem)
                    return mark.stem
        self._wait_elsewhere(vm)
        return ""

    def undo(self, disk: str) -> None:
        """Its VM goes on with it."""
        self._mark(disk).unlink(missing_ok=True)

    def _wait_elsewhere(self, vm: str) -> None:
        """Wait until all that the VM wrote is in the store or a journal. Raises `Refused` if it is not."""
        until_s = time.monotonic() + ELSEWHERE_S
        while self._lives.is_open(vm):
            if time.monotonic() > until_s or self._closing.wait(LOOK_S):
                if self._lives.has_journal(vm):
                    return
                hint = "try again when that host is back; luc restore goes back to a checkpoint instead"
                if vm.endswith(OF_DISK):
                    hint = "try again in a moment, or when that host is back"
                raise Refused(f"the host that had {said(vm)} last still has what was written", hint=hint)

    def interrupt(self) -> None:
        """Begin nothing more: what is not done yet is done by the next process."""
        self._closing.set()

    def close(self) -> None:
        self._threads.shutdown(cancel_futures=True)

    def _work(self, disk: str) -> None:
        while not self._closing.is_set():
            try:
                with self._turns:
                    self._end(disk)
            except (LucError, OSError) as error:
                log.warning("the disk %s of a VM that has ended is not in the store yet: %s", disk, error)
                self._closing.wait(RETRY_S)
            else:
                self._over.pop(disk).set()
                return

    def _end(self, disk: str) -> None:
        if not self.has(disk):
            return
        vm, _, image = self._mark(disk).read_text().partition("\n")
        vm = vm or self._lives.vm_of(disk)
        if vm:
            self._keep(disk, vm, image)
        self._finish(disk, vm)
        self.undo(disk)

    def _mark(self, disk: str) -> Path:
        return self._folder / f"{disk}{ENDED}"

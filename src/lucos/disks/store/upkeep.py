"""Background work of the disk service: it keeps copies of images, and sends the store missed updates."""

from __future__ import annotations

import logging
import time
from collections.abc import Iterator
from contextlib import suppress
from threading import Event, Lock, Thread
from typing import Protocol

from lucos.common.errors import LucError, Refused
from lucos.disks.store.repair import Repairer
from lucos.disks.store.storage_hosts import StorageHosts
from lucos.images.blobs import Blobs, Version
from lucos.images.blobs.maintenance.evacuation import evacuate
from lucos.images.blobs.maintenance.garbage_collection import clear_dead
from lucos.images.blobs.maintenance.repair import stand_alone
from lucos.images.blobs.pins import mark_removed
from lucos.images.blobs.standby import Standby
from lucos.images.blobs.standby_copies import Copies
from lucos.images.peers import Peers
from lucos.images.stores import FileStore, NoObject, StoreFailed

POLL_S = 5.0
MANY_HOSTS = 10
"""The polling interval grows by `POLL_S` for each `MANY_HOSTS` other hosts."""

HAND_OVER_S = 60.0
"""How long one `HandOver` request copies."""
STEP_S = 5.0
"""How long one `HandOverStep` request copies."""
STAYS_S = 600.0
"""Time after which a host that started to leave, but is still a member, stores images again."""
WHOLE, GIVEN = "whole", "given"
"""Markers in a leaving host's store: it is usable standalone, or other hosts have all its data."""

log = logging.getLogger(__name__)


class HostDisks(Protocol):
    """See `GuestDisks`."""

    def busy(self) -> bool: ...
    def bases(self) -> list[Version]: ...
    def catch_up(self) -> None: ...


def release(blobs: Blobs, node: str) -> None:
    """End the intents of a removed host, and a collection that it ran. Its pins wait for `Verb.UNPIN`."""
    mark_removed(blobs, node)
    clear_dead(blobs, removed=node)
    blobs.freed()


class Upkeep:
    """Maintains local copies of a remote store until `close`. Does nothing for a local store."""

    def __init__(self, blobs: Blobs, disks: HostDisks, peers: Peers) -> None:
        self._blobs = blobs
        self._disks = disks
        self._peers = peers
        self._images: list[str] = []
        self._closing = Event()
        self._changed = Event()
        self._thread = Thread(target=self._run, name="upkeep", daemon=True)
        self._standby = blobs.records.home
        if isinstance(self._standby, Standby):
            self._copies = Copies(blobs, self._standby, disks.busy, lambda: peers.others)
            self._thread.start()

    def hold(self, images: list[str]) -> None:
        """Set the images to keep locally, because VMs may have to restart from them on this host."""
        if images != self._images:
            self._images = images
            self._changed.set()

    def forget_host(self, node: str) -> None:
        """Release the store's records of a permanently removed host."""
        release(self._blobs, node)

    def close(self) -> None:
        self._closing.set()
        self._changed.set()
        if self._thread.ident:
            self._thread.join()

    def _run(self) -> None:
        assert isinstance(self._standby, Standby)
        while not self._closing.is_set():
            self._changed.wait(POLL_S * (1 + self._peers.others / MANY_HOSTS))
            self._changed.clear()
            if self._standby.away:
                continue
            try:
                self._disks.catch_up()
                self._standby.settle()
                self._copies.keep(self._images, self._disks.bases(), self._closing)
            except (LucError, OSError, NoObject) as error:
                log.warning("copies of images are not complete: %s", error)


class SharedUpkeep:
    """Background maintenance of a shared image store. `store` is this host's part, if any, at `address`."""

    def __init__(
        self,
        blobs: Blobs,
        disks: HostDisks,
        peers: Peers,
        storage_hosts: StorageHosts,
        repairer: Repairer,
        store: FileStore | None,
        address: str,
    ) -> None:
        self._blobs = blobs
        self._disks = disks
        self._peers = peers
        self._storage_hosts = storage_hosts
        self._repairer = repairer
        self._store = store
        self._address = address
        self._leaves_until_s = 0.0
        self._leaving: Iterator[int] | None = None
        self._stay()
        self._lock = Lock()
        self._closing = Event()
        self._thread = Thread(target=self._run, name="upkeep", daemon=True)
        self._thread.start()

    def hold(self, images: list[str]) -> None:
        """Several hosts have all images: none needs copies of its own."""

    def takes(self) -> bool:
        """Whether this host's store accepts new data."""
        return time.monotonic() > self._leaves_until_s

    def hand_over(self, alone: bool) -> None:
        """Copy this host's images to the other hosts, or with `alone` make its store usable standalone.

        Raises `Refused` like `hand_over_step`, and after `HAND_OVER_S`. The next call then continues.
        """
        if alone and self._store:
            with self._lock:
                self._leaves_until_s = time.monotonic() + STAYS_S
                self._storage_hosts.poll()
                stand_alone(self._blobs, self._store)
                self._store.put([(WHOLE, b"")])
        elif (done_pct := self.hand_over_step(HAND_OVER_S)) < 100:
            text = f"{self._storage_hosts.node} has copied {done_pct}% of its images to other hosts"
            raise Refused(text, hint="repeat luc cluster leave to continue")

    def hand_over_step(self, duration_s: float = STEP_S) -> int:
        """Start or continue the hand-over; the percentage done. At 100 the store may be deleted.

        Raises `Refused` if the other hosts cannot take the data. This host then stores images as before.
        """
        if self._store is None:
            return 100
        with self._lock:
            until_s = time.monotonic() + duration_s
            self._leaves_until_s = until_s + STAYS_S
            # Put back only while it is unfinished: a generator that has raised would seem complete.
            steps, self._leaving = self._leaving or self._leave(self._store), None
            try:
                for done_pct in steps:
                    self._leaves_until_s = time.monotonic() + STAYS_S
                    if time.monotonic() >= until_s:
                        self._leaving = steps
                        return done_pct
            except LucError as error:
                self._rejoin()
                text = f"{self._storage_hosts.node} cannot hand over its images: {error.message}"
                raise Refused(text, hint=error.hint or "luc doctor --all checks all hosts") from error
            return 100

    def stay(self) -> None:
        """Take back a hand-over, finished or not. The next one verifies everything again."""
        with self._lock:
            self._rejoin()

    def _leave(self, store: FileStore) -> Iterator[int]:
        storage_hosts = self._storage_hosts
        storage_hosts.poll()
        if storage_hosts.node not in storage_hosts.listed:
            return
        if not (storage_hosts.heard & storage_hosts.staying) - {storage_hosts.node}:
            raise Refused("no other host that stores images answers", hint="try again in a minute")
        storage_hosts.leave()
        storage_hosts.adjust(self._blobs)
        staying, takers = storage_hosts.staying, storage_hosts.staying & storage_hosts.heard
        if len(takers) < storage_hosts.quorum:
            raise Refused(
                f"the image store of {', '.join(sorted(staying - takers))} does not answer",
                hint="start luc-disks there; luc host rm removes a host that is permanently lost",
            )
        self._repairer.close()  # a repair that runs still counts this host's copies
        while not store.seal():
            self._closing.wait(0.01)
            yield 0
        yield from evacuate(self._blobs, store)
        storage_hosts.poll()
        if changed := sorted((staying ^ storage_hosts.staying) | (takers - storage_hosts.heard)):
            raise Refused(
                f"{', '.join(changed)} joined, left or failed meanwhile", hint="repeat luc cluster leave"
            )
        store.put([(GIVEN, b"")])
        storage_hosts.forget(storage_hosts.node)

    def _rejoin(self) -> None:
        with suppress(StoreFailed):  # the next look does it
            self._stay()
            self._storage_hosts.begin(self._address)
            self._storage_hosts.adjust(self._blobs)

    def forget_host(self, node: str) -> None:
        """Forget a permanently removed host. Repair then replaces its copies."""
        self._storage_hosts.forget(node)
        release(self._blobs, node)

    def close(self) -> None:
        self._closing.set()
        self._thread.join()
        self._repairer.close()

    def _run(self) -> None:
        while not self._closing.wait(POLL_S * (1 + self._peers.others / MANY_HOSTS)):
            try:
                with self._lock:
                    self._poll()
                self._disks.catch_up()
            except (LucError, OSError, NoObject) as error:
                log.warning("cannot find out which hosts keep images: %s", error)

    def _stay(self) -> None:
        """Cancel this host's leaving, and make its store writable again."""
        self._leaves_until_s, self._leaving = 0.0, None
        if self._store:
            self._store.unseal()
            self._store.delete([WHOLE, GIVEN])

    def _free_bytes(self) -> int:
        with suppress(StoreFailed):
            return self._store.free_bytes() if self._store else 0
        return 0

    def _poll(self) -> None:
        storage_hosts = self._storage_hosts
        storage_hosts.poll()
        if self.takes():
            if self._leaves_until_s:
                self._stay()
            storage_hosts.join(self._address, self._free_bytes)
        storage_hosts.adjust(self._blobs)
        if self.takes():
            self._repairer.poll()
        if isinstance(storage_hosts.records, Standby):
            storage_hosts.records.settle()

"""Background work of the disk service: it keeps copies of images, and sends the store missed updates."""

from __future__ import annotations

import logging
import time
from threading import Event, Lock, Thread

from lucos.errors import LucError, Refused
from lucos.images.blobs import Blobs
from lucos.images.blobs.maintenance.garbage_collection import clear_dead
from lucos.images.blobs.maintenance.repair import stand_alone
from lucos.images.blobs.pins import mark_removed
from lucos.images.blobs.standby import Standby
from lucos.images.blobs.standby_copies import Copies
from lucos.images.peers import Peers
from lucos.images.service.disks.guest_disks import GuestDisks
from lucos.images.service.store.keepers import Keepers
from lucos.images.service.store.repair import Repairer
from lucos.images.stores import FileStore, NoObject

LOOK_S = 5.0
MANY_HOSTS = 10
"""With so many hosts each looks half as often, and so on."""

HAND_OVER_S = 60.0
"""For copying what only this host has, before it leaves."""
STAYS_S = 600.0
"""A host that wanted to leave, and is still there after that, keeps images again."""
WHOLE, GIVEN = "whole", "given"
"""Objects in the store of a host that leaves: it can be used by itself, or others have all that it had."""

log = logging.getLogger(__name__)


def release(blobs: Blobs, node: str) -> None:
    """End the intents of a removed host, and a collection that it ran. Its pins wait for `Verb.UNPIN`."""
    mark_removed(blobs, node)
    clear_dead(blobs, removed=node)
    blobs.freed()


class Upkeep:
    """Works until `close` if the store of `blobs` is on another host; else there is nothing to do."""

    def __init__(self, blobs: Blobs, disks: GuestDisks, peers: Peers) -> None:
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
        """These are the images that VMs may have to start again from on this host, from now on."""
        if images != self._images:
            self._images = images
            self._changed.set()

    def forget_host(self, node: str) -> None:
        """It is gone for good."""
        release(self._blobs, node)

    def close(self) -> None:
        self._closing.set()
        self._changed.set()
        if self._thread.ident:
            self._thread.join()

    def _run(self) -> None:
        assert isinstance(self._standby, Standby)
        while not self._closing.is_set():
            self._changed.wait(LOOK_S * (1 + self._peers.others / MANY_HOSTS))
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
    """The same where hosts keep images for each other; `store` is this one's part, if any, at `address`."""

    def __init__(
        self,
        blobs: Blobs,
        disks: GuestDisks,
        peers: Peers,
        keepers: Keepers,
        mending: Repairer,
        store: FileStore | None,
        address: str,
    ) -> None:
        self._blobs = blobs
        self._disks = disks
        self._peers = peers
        self._keepers = keepers
        self._mending = mending
        self._store = store
        self._address = address
        self._leaves_until_s = 0.0
        self._stay()
        self._lock = Lock()
        self._closing = Event()
        self._thread = Thread(target=self._run, name="upkeep", daemon=True)
        self._thread.start()

    def hold(self, images: list[str]) -> None:
        """Several hosts have all images: none needs copies of its own."""

    def takes(self) -> bool:
        """Whether others may keep more here."""
        return time.monotonic() > self._leaves_until_s

    def hand_over(self, alone: bool) -> None:
        """Have others keep what this host has, or have its store be of use by itself if it is `alone`.

        Raises `Refused` when that takes longer; it goes on, and may be asked again.
        """
        keepers, store = self._keepers, self._store
        if store is None:
            return
        self._leaves_until_s = time.monotonic() + STAYS_S
        with self._lock:
            keepers.look()
            if alone:
                stand_alone(self._blobs, store)
                store.put([(WHOLE, b"")])
            elif keepers.node in keepers.listed:
                if not (keepers.heard & keepers.staying) - {keepers.node}:
                    hint = "try again in a minute; luc leave --force gives them up"
                    raise Refused(f"no other host keeps the images of {keepers.node} yet", hint=hint)
                keepers.leave()
                keepers.adjust(self._blobs)
                if not self._mending.run(HAND_OVER_S):
                    hint = "try again in some minutes; luc leave --force gives up what is left"
                    raise Refused(f"{keepers.node} still copies images to other hosts", hint=hint)
                keepers.forget(keepers.node)
                store.put([(GIVEN, b"")])

    def forget_host(self, node: str) -> None:
        """It is gone for good: what it had is copied again."""
        self._keepers.forget(node)
        release(self._blobs, node)

    def close(self) -> None:
        self._closing.set()
        self._thread.join()
        self._mending.close()

    def _run(self) -> None:
        while not self._closing.wait(LOOK_S * (1 + self._peers.others / MANY_HOSTS)):
            try:
                with self._lock:
                    self._look()
                self._disks.catch_up()
            except (LucError, OSError, NoObject) as error:
                log.warning("cannot find out which hosts keep images: %s", error)

    def _stay(self) -> None:
        """This host does not leave, or not now."""
        self._leaves_until_s = 0.0
        if self._store:
            self._store.delete([WHOLE, GIVEN])

    def _look(self) -> None:
        keepers = self._keepers
        keepers.look()
        if self.takes():
            if self._leaves_until_s:
                self._stay()
            keepers.join(self._address)
        keepers.adjust(self._blobs)
        self._mending.look()
        if isinstance(keepers.records, Standby):
            keepers.records.settle()

"""Creates the stopped disk of a new volume from a seal on this host; see `actors.disks.CloneDisk`."""

from __future__ import annotations

import secrets
from contextlib import ExitStack
from functools import partial

from msgspec import UNSET
from msgspec.structs import replace

from lucos.actors.disks import CloneDisk
from lucos.disks.guest.folders import Label
from lucos.disks.guest.guest_disks import GuestDisks
from lucos.disks.guest.nvram import Files
from lucos.disks.guest.seals import Seals
from lucos.disks.mirrors import Mirror, MirrorSettings
from lucos.disks.mirrors.seals import recording
from lucos.disks.replicas.choice import Policy
from lucos.disks.state.record import DiskState
from lucos.images.blobs.catalogue import Catalogue


class Clones:
    def __init__(self, disks: GuestDisks, seals: Seals) -> None:
        self._disks, self._blobs, self._seals = disks, disks.blobs, seals

    def clone(self, order: CloneDisk) -> None:
        with ExitStack() as held, recording():
            if order.seal:
                self._create(order, self._disks.opened(order.former), self._seals.nvram(order.seal))
                return
            source, seal = held.enter_context(self._disks.borrowed(order.former)), secrets.token_hex(8)
            source.seal(seal, temporary=True)
            held.callback(source.seals.drop, seal)
            self._create(replace(order, seal=seal), source, {})

    def _create(self, order: CloneDisk, source: Mirror, nvram: Files) -> None:
        disks, volume = self._disks, order.volume
        folder, original = disks.folder(order.disk), disks.folder(order.former).record
        record = Label(volume, volume).record(
            state=DiskState.STOPPED,
            owner=f"{volume}\n{volume}" if order.replicated else "",
            policy=Policy(order.other_site, order.group, original.policy.pool),
            pool=original.pool,
        )
        origin = original.volume if Catalogue(self._blobs).has(original.volume) else original.origin
        with disks.creating(folder, record):
            disks.nvram.write(order.disk, nvram)
            with self._blobs.protecting():
                sealed = source.seals.open(order.seal)
                data_in = "pool" if 1 in sealed.modified else sealed.base.data_in
                base = replace(sealed.base, data_in=data_in, seal=UNSET)
                mirror = Mirror.create(
                    folder.path,
                    self._blobs,
                    self._blobs.snapshot(self._blobs.branch(base, f"from {original.volume}")),
                    MirrorSettings(learn=False),
                    peers=disks.peers,
                    fill=partial(source.seals.clone, order.seal),
                )
            disks.serve(order.disk, mirror)
            disks.generations.begin(volume, order.disk, fresh=False)
            disks.prepare(order.disk, volume, origin)
            disks.save_nvram(order.disk, volume, origin)

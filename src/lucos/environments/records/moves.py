"""The unfinished migrations between this cell and others. `sites.handover.protocol` writes them."""

from __future__ import annotations

from enum import StrEnum

import msgspec

from lucos.model import VmState
from lucos.model.vm.slot import Slots
from lucos.registry.table import Table


class Owner(StrEnum):
    HERE = "here"
    PEER = "peer"


class Move(msgspec.Struct, frozen=True, omit_defaults=True):
    """One cell's record of a migration between its `host` and the cell `peer`. `key` is a random secret.

    `owner` is the outcome, and is written once. `applied`: the host and the VE's part reflect the outcome.
    `state` and `slots` are the VM's. A stopped VM has no guest, and any host manages its move.
    """

    vm: str
    key: str
    peer: str
    host: str
    incoming: bool = False
    owner: Owner | None = None
    applied: bool = False
    state: VmState = VmState.RUNNING
    generation_id: str = ""
    slots: Slots = ()

    @property
    def is_cold(self) -> bool:
        return self.state is VmState.READY


MOVES = Table("move/", Move)

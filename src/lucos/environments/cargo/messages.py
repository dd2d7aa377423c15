"""The requests of the sending site. All are idempotent. A *state* is a volume's data at a checkpoint."""

from __future__ import annotations

from typing import Annotated

import msgspec
from msgspec import Meta

from lucos.actors import Ask, Reminder
from lucos.actors.cargo import DamagedChunks, Fill, NvramFiles
from lucos.actors.message import Fallible
from lucos.environments.backups.inheritance import Ancestry
from lucos.environments.backups.records import TagSchedule
from lucos.environments.messages import Managed
from lucos.model import VeCheckpoint

CHECKPOINTS_MAX, NUMBER_MAX = 1000, 10**7

_Name = Annotated[str, Meta(pattern=r"^[\w.+@-]{0,255}\Z")]
_Size = Annotated[int, Meta(ge=0, le=2**46)]


class Prepare(msgspec.Struct, frozen=True, tag=True):
    """Continue these backups, and keep the checkpoint numbers free. Answered by `warnings`.

    `targets` has a fingerprint of each backup target that may have the VE.
    """

    last_number: Annotated[int, Meta(ge=0, lt=NUMBER_MAX)]
    schedules: Annotated[tuple[TagSchedule, ...], Meta(max_length=16)]
    targets: Annotated[dict[_Name, str], Meta(max_length=16)]


class Compare(msgspec.Struct, frozen=True, tag=True):
    """Answered by the positions of the `missing` states. Only a current volume has `present_bytes`."""

    volume: _Name
    source: _Name
    states: Annotated[tuple[_Name, ...], Meta(max_length=2 * CHECKPOINTS_MAX)]
    present_bytes: _Size


class Open(msgspec.Struct, frozen=True, tag=True):
    """Begin a state, preferably on `host`. Answered by the `disk`. The state before went to `last_disk`."""

    volume: _Name
    source: _Name
    size_bytes: _Size
    chunk_bytes: _Size
    current: bool
    token: _Name
    host: _Name
    last_disk: _Name


class Write(msgspec.Struct, frozen=True, tag=True):
    """Answered by the `missing` pieces."""

    volume: _Name
    disk: _Name
    fill: Fill


class Close(msgspec.Struct, frozen=True, tag=True):
    """The disk is complete. Without a `state`, it has the volume's present data."""

    volume: _Name
    disk: _Name
    token: _Name
    nvram: NvramFiles
    state: _Name
    standalone: bool
    damaged: DamagedChunks = ()


class Deliver(msgspec.Struct, frozen=True, tag=True):
    """Give these disks, by volume, to a stopped VM whose hand-over is open, and make their second copies."""

    vm: _Name
    volumes: dict[_Name, _Name]


class Secure(msgspec.Struct, frozen=True, tag=True):
    """Make the second copy of a volume's arrived states."""

    volume: _Name


class Record(msgspec.Struct, frozen=True, tag=True):
    """The `disks` of the checkpoint name states."""

    checkpoint: VeCheckpoint


class Inherit(msgspec.Struct, frozen=True, tag=True):
    ancestry: Ancestry


Request = Prepare | Compare | Open | Write | Close | Deliver | Secure | Record | Inherit


class Shipment(msgspec.Struct, frozen=True):
    ve: _Name
    span_id: _Name
    key: _Name
    request: Request


class Receipt(msgspec.Struct, frozen=True):
    missing: tuple[Annotated[int, Meta(ge=0)], ...] = ()
    disk: _Name = ""
    warnings: tuple[str, ...] = ()


class CargoReceived(Fallible, frozen=True):
    receipt: Receipt = Receipt()


class ReceiveCargo(Reminder, Ask[CargoReceived], frozen=True):
    peer: str
    shipment: Shipment


class DiscardCargo(Reminder, Ask[Managed], frozen=True):
    """No other site has a part of the VE any more, or this site leaves it."""

    ve: str


class ReleaseCheckpoints(Reminder, Ask[Managed], frozen=True):
    """Delete the checkpoints that another site has recorded."""

    ve: str
    numbers: tuple[int, ...]

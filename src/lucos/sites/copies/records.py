"""The records that permit copies between cells. Only a user's request creates a permission."""

from __future__ import annotations

import zlib

import msgspec

from lucos.api.auth.signing import Proof
from lucos.model import VirtualEnvironment
from lucos.registry.table import Secret, Table


class Offer(msgspec.Struct, frozen=True):
    """The cell `site` may fetch one version of an image."""

    site: str
    user: str
    reference: str
    blob: str
    expires_s: float


OFFERS = Table("sites/offer/", Offer)
"""By ticket."""
PULLS = Table("sites/pull/", str)
"""By the local name of the image. The pull in progress holds the record's lease."""


class Protected(msgspec.Struct, frozen=True):
    """A VE of this cell has a standby copy in `site`. Times are Unix times.

    `id` is random, so a recovery's signature works once. `checkpoint` is the last one that has arrived, and
    has the data of `copied_s`. `superseded`: the VE was stopped here, because `site` has recovered it.
    `admin_keys` were valid at the last copy. `progress` describes a long copy that is under way.
    """

    ve: str
    site: str
    id: str
    since_s: float
    checkpoint: int = 0
    copied_s: float = 0.0
    error: str = ""
    superseded: bool = False
    admin_keys: tuple[bytes, ...] = ()
    progress: str = ""

    @property
    def name(self) -> str:
        return f"{self.ve}/{self.site}"


PROTECTED = Table("sites/protected/", Protected)
SENDER = Table("sites/standby-sender", bytes)


class Arrived(msgspec.Struct, frozen=True):
    """All disks of a VE as of `time_s`, by this cell's clock. `disks` has their slots and versions.

    The origin has no influence on `received_s`. The VE is compressed, as one record has several copies.
    """

    packed_ve: bytes
    disks: dict[str, tuple[str, int]]
    time_s: float
    received_s: float

    @property
    def ve(self) -> VirtualEnvironment:
        return msgspec.json.decode(zlib.decompress(self.packed_ve), type=VirtualEnvironment)

    @property
    def references(self) -> dict[str, str]:
        return {disk: f"{slot}@{number}" for disk, (slot, number) in self.disks.items()}


def pack_ve(ve: VirtualEnvironment) -> bytes:
    return zlib.compress(msgspec.json.encode(ve))


class Standby(msgspec.Struct, frozen=True):
    """An admin has permitted the cell `site` to send the disks of `ve`.

    `slots` are all that may exist. Only the transfer `attempt` may replace `arrived`. No transfer writes to
    the slots of the `daily` copies. `ended_s`: when the origin released the copy, or a recovery used it.
    The origin knows the `admin_keys`.
    """

    site: str
    cell_number: int
    id: str
    ve: VirtualEnvironment
    disk_bytes_max: int
    slots: frozenset[str] = frozenset()
    attempt: str = ""
    arrived: Arrived | None = None
    daily: tuple[Arrived, ...] = ()
    ended_s: float = 0.0
    admin_keys: tuple[bytes, ...] = ()

    @property
    def name(self) -> str:
        return f"{self.cell_number}/{self.ve.name}"


STANDBYS = Table("sites/standby/", Standby, secrets=(Secret.GUESTS,))


class Recovery(msgspec.Struct, frozen=True):
    """An admin's signed order to run a standby copy as the VE `name`. `finished`: that VE was created."""

    id: str
    name: str
    time_s: float
    proof: Proof
    finished: bool = False


RECOVERIES = Table("sites/recovery/", Recovery)
"""Named like `STANDBYS`."""

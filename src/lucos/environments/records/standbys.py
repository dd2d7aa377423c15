"""The standby copies that this cell holds of other cells' VEs."""

from __future__ import annotations

import zlib

import msgspec

from lucos.model import VirtualEnvironment
from lucos.registry.table import Secret, Table


class Arrived(msgspec.Struct, frozen=True):
    """All disks of a VE as of `time_s`, by this cell's clock. `disks` has their slots and versions.

    The origin has no influence on `received_s`. The VE is compressed, as one record has several copies.
    """

    packed_ve: bytes
    disks: dict[str, tuple[str, int]]
    time_s: float
    received_s: float
    unapproved: tuple[str, ...] = ()
    """The VE's privileges that no user has signed for."""

    @property
    def ve(self) -> VirtualEnvironment:
        return msgspec.json.decode(zlib.decompress(self.packed_ve), type=VirtualEnvironment)

    @property
    def references(self) -> dict[str, str]:
        return {disk: f"{slot}@{number}" for disk, (slot, number) in self.disks.items()}


def pack_ve(ve: VirtualEnvironment) -> bytes:
    return zlib.compress(msgspec.json.encode(ve))


class Standby(msgspec.Struct, frozen=True):
    """A user has permitted the cell `site` to send the disks of `ve`.

    `slots` are all that may exist. Only the transfer `attempt` may replace `arrived`. No transfer writes to
    the slots of the `daily` copies. `ended_s`: when the origin released the copy, or a recovery used it.
    The origin knows the `admin_keys`. `ve` is as approved, but has its current name, and lacks the `setting`
    that names this site. `charged_bytes` count against its owner's quota. `withheld` are its privileges that
    the owner could not approve. `salt` keeps the slots apart from those of a VE that had the name before.
    `rollout` names the rollout whose file is the permission.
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
    setting: str = ""
    charged_bytes: int = 0
    withheld: frozenset[str] = frozenset()
    salt: str = ""
    rollout: str = ""

    @property
    def name(self) -> str:
        return f"{self.cell_number}/{self.ve.name}"


STANDBYS = Table("sites/standby/", Standby, secrets=(Secret.GUESTS,))

"""The records that permit copies between cells. Only a user's request creates a permission."""

from __future__ import annotations

from hashlib import blake2b

import msgspec

from lucos.api.auth.signing import Proof
from lucos.model import VirtualEnvironment
from lucos.registry.table import Table

UUIDS_MAX = 4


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


class Pinned(msgspec.Struct, frozen=True):
    """This site's copy of a pin. `state` says what is under way or has `failed`. It serves `receivers`."""

    stored: bool = False
    aliased: bool = False
    state: str = ""
    failed: bool = False
    receivers: tuple[str, ...] = ()


PINNED = Table("sites/pinned/", Pinned)
"""By the pin's image."""
FETCHER = Table("sites/pin-fetcher", bytes)


class Protected(msgspec.Struct, frozen=True):
    """A VE of this cell has a standby copy in `site`. Times are Unix times.

    `id` is random, so a signature fits one copy. `checkpoint` is the last one that has arrived, and
    has the data of `copied_s`. `superseded`: the VE was stopped here, because `site` has recovered it.
    Only 0.4.0 reads `admin_keys`. `progress` describes a long copy that is under way.
    A rename to `next_name` may have begun. The holder may still know the VE by one of its `former_names`.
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
    next_name: str = ""
    former_names: tuple[str, ...] = ()
    first_copied_s: float = 0.0
    obstacle: str | None = None
    """Why the holder could not start the VE. None until the holder has answered."""
    uuids: tuple[str, ...] = ()
    """Of some VMs in the copy."""
    obeyed_s: float = 0.0
    """When the last order that has stopped the VE was signed. Release 0.4.0 did not record it."""
    ended: bool = False

    @property
    def name(self) -> str:
        return f"{self.ve}/{self.site}"

    def has_obeyed(self, recovery: Recovery) -> bool:
        return self.superseded and not 0 < self.obeyed_s < recovery.time_s

    def has_vms_of(self, ve: VirtualEnvironment) -> bool:
        return any(vm.uuid in self.uuids for vm in ve.vms)


def next_id(standby_id: str) -> str:
    """Of the copy that follows a recovery. With the old id, the old order would stop the recovered VE."""
    return blake2b(standby_id.encode(), digest_size=16).hexdigest()


def uuids_of(ve: VirtualEnvironment) -> tuple[str, ...]:
    return tuple(vm.uuid for vm in ve.vms[:UUIDS_MAX] if vm.uuid)


PROTECTED = Table("sites/protected/", Protected)
ENDED_COPIES = Table("sites/ended-copy/", Protected)
"""By id. The copies that get no more updates, but that their holders can still recover."""
SENDER = Table("sites/standby-sender", bytes)


class Recovery(msgspec.Struct, frozen=True):
    """An admin's signed order to run a standby copy as the VE `name`. `finished`: that VE was created.

    Without a name, the VE has gone to the cell that replaces its origin.
    """

    id: str
    name: str
    time_s: float
    proof: Proof
    finished: bool = False
    held_as: str = ""
    """The name that was signed. The origin may have renamed the VE since."""
    copies_back: bool = False
    """The origin, if it returns, is to hold the new standby copy."""
    uuids: tuple[str, ...] = ()
    """Of some VMs of that VE, which may be renamed, or give way to another VE of the name."""


RECOVERIES = Table("sites/recovery/", Recovery)
"""Named like `STANDBYS`."""

"""The discovery network tracker: cluster membership, failure detection and latency estimates.

`Membership` is a datagram-driven actor that combines SWIM, Vivaldi and the hash ring. All other trackers get
the member list from this actor.
"""

from typing import TYPE_CHECKING

from lucos.compat.moved_modules import deprecated_names
from lucos.overlay.members import Change, Coordinate, Member, Status, merge
from lucos.overlay.membership import Membership
from lucos.overlay.messages import (
    MEMBERSHIP,
    Attend,
    Leave,
    LookedUp,
    Lookup,
    MembersChanged,
    Remove,
    Removed,
    SetTags,
    Watch,
)
from lucos.overlay.neighbours import Spiral, Spot, nearest_outside, spots
from lucos.overlay.ring import ring_position, successor_order
from lucos.overlay.settings import MembershipSettings
from lucos.overlay.vivaldi import Vivaldi, distance_s

if TYPE_CHECKING:
    from lucos.overlay.directory import DIRECTORY, Directory, DirectorySettings
else:
    __getattr__ = deprecated_names(
        __name__,
        {"directory": ("DIRECTORY", "Directory", "DirectorySettings")},
        "Lookup finds the hosts of a key, and the registry stores values",
    )

__all__ = [
    "DIRECTORY",
    "MEMBERSHIP",
    "Attend",
    "Change",
    "Coordinate",
    "Directory",
    "DirectorySettings",
    "Leave",
    "LookedUp",
    "Lookup",
    "Member",
    "MembersChanged",
    "Membership",
    "MembershipSettings",
    "Remove",
    "Removed",
    "SetTags",
    "Spiral",
    "Spot",
    "Status",
    "Vivaldi",
    "Watch",
    "distance_s",
    "merge",
    "nearest_outside",
    "ring_position",
    "spots",
    "successor_order",
]

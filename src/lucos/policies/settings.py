"""How policies are named, and their settings."""

from __future__ import annotations

from typing import Annotated

import msgspec

GROUP = "lucos.policies"
"""Of entry points."""
FORMS = "FILE.py:CLASS or PACKAGE:ENTRY_POINT"
# Beyond `timeout_s`, which the process keeps by itself: Python may have to start behind busy guests.
GRACE_S = 20.0


def is_policy(name: str) -> bool:
    """Whether a strategy has one of the `FORMS`."""
    place, _, inside = name.rpartition(":")
    return bool(place and inside) and name.isprintable()


def file_of(name: str) -> str:
    """The file that a policy's name has; empty for one of a package."""
    place = name.rpartition(":")[0]
    return place if place.lower().endswith(".py") else ""


class OwnPolicySettings(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """[scheduler.policy]: for a [policy of your own](../how-to/policies.md).

    `table`: a CSV file that it reads as `state.table`.
    `options`: keyword arguments of its class.
    `timeout_s`: the most that one decision may take.
    `memory_mib`: the most that its process may take, as address space.
    `moves_max`: so many VMs at most are sent to their places in one round.
    `rest_s`: after such a move, a VM is not sent elsewhere for so long.
    `copies`: texts that stand for its files, by name. Simulations and labs fill this in.
    """

    table: str = ""
    options: dict[str, bool | int | float | str] = {}
    timeout_s: Annotated[float, msgspec.Meta(gt=0, le=600)] = 10.0
    memory_mib: Annotated[int, msgspec.Meta(ge=128, le=2**20)] = 512
    moves_max: Annotated[int, msgspec.Meta(ge=1)] = 20
    rest_s: Annotated[float, msgspec.Meta(ge=0)] = 300.0
    copies: dict[str, str] = {}

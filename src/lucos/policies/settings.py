"""How policies are named, and their settings."""

from __future__ import annotations

from typing import Annotated

import msgspec

GROUP = "lucos.policies"
"""The entry point group of packaged policies."""
FORMS = "FILE.py:CLASS or PACKAGE:ENTRY_POINT"
# Added to `timeout_s`, which the process enforces itself: busy guests may slow down Python's startup.
GRACE_S = 20.0


def is_policy(name: str) -> bool:
    """Whether a strategy has one of the `FORMS`."""
    place, _, inside = name.rpartition(":")
    return bool(place and inside) and name.isprintable()


def file_of(name: str) -> str:
    """The file part of a policy's name; "" for a policy from a package."""
    place = name.rpartition(":")[0]
    return place if place.lower().endswith(".py") else ""


class OwnPolicySettings(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """[scheduler.policy]: for a [policy of your own](../how-to/policies.md).

    `table`: a CSV file that the policy reads as `state.table`.
    `options`: keyword arguments for the policy's class.
    `timeout_s`: the timeout of one decision.
    `memory_mib`: the address space limit of the policy's process.
    `moves_max`: the maximum number of VMs that migrate to their `places` in one round.
    `rest_s`: the cooldown before the policy may migrate the same VM again.
    `copies`: inline contents of the policy's files, by name. Simulations and labs fill this in.
    """

    table: str = ""
    options: dict[str, bool | int | float | str] = {}
    timeout_s: Annotated[float, msgspec.Meta(gt=0, le=600)] = 10.0
    memory_mib: Annotated[int, msgspec.Meta(ge=128, le=2**20)] = 512
    moves_max: Annotated[int, msgspec.Meta(ge=1)] = 20
    rest_s: Annotated[float, msgspec.Meta(ge=0)] = 300.0
    copies: dict[str, str] = {}

"""The input for checking whether the VMs of a running cluster survive host failures."""

from __future__ import annotations

import msgspec

from lucos.model.entities import Constraint
from lucos.model.ready import ready


@ready
class Exposure(msgspec.Struct, frozen=True):
    """The facts that determine whether VMs survive host failures. `luc check --lose` evaluates them.

    `cluster`: hosts, VMs and rules, as the text of a file for `luc solve`.
    `moving`: bans that apply to a VM only while it runs, not when it boots.
    `waiting`: the VMs without automatic restart.
    `copies`: for each VM that needs its newest data, and each of its disks, the hosts that have that data.
    `keepers`: the registry's voters.
    `absent`: the unreachable hosts.
    """

    cluster: str
    moving: tuple[Constraint, ...] = ()
    waiting: tuple[str, ...] = ()
    copies: dict[str, tuple[tuple[str, ...], ...]] = {}
    keepers: tuple[str, ...] = ()
    absent: tuple[str, ...] = ()

"""What decides whether the VMs of a running LUC outlive their hosts."""

from __future__ import annotations

import msgspec

from lucos.model.entities import Constraint
from lucos.model.ready import ready


@ready
class Exposure(msgspec.Struct, frozen=True):
    """What decides whether VMs outlive their hosts. `luc check --lose` judges it.

    `cluster`: hosts, VMs and rules, as the text of a file for `luc solve`.
    `moving`: bans that bind a VM only while it runs, not when it boots.
    `waiting`: the VMs that do not ask for a restart.
    `copies`: for each VM that needs its newest data, and each of its disks, the hosts that have that data.
    `keepers`: the hosts that keep the registry.
    `absent`: the hosts that do not answer.
    """

    cluster: str
    moving: tuple[Constraint, ...] = ()
    waiting: tuple[str, ...] = ()
    copies: dict[str, tuple[tuple[str, ...], ...]] = {}
    keepers: tuple[str, ...] = ()
    absent: tuple[str, ...] = ()

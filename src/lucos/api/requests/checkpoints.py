"""Requests about checkpoints, and the clones and templates that begin as one."""

from __future__ import annotations

from typing import Annotated

import msgspec

from lucos.api.answers import (
    CheckpointRow,
    Outcome,
)
from lucos.api.requests.base import Request
from lucos.model import VirtualEnvironment
from lucos.model.tags import Tags


class Checkpoint(Request[list[Outcome]], frozen=True):
    """`group`: the agent gives the checkpoints of a spanning VE's parts the same value."""

    target: str = ""
    note: str = ""
    memory: bool = False
    tags: Tags = ()
    group: Annotated[str, msgspec.Meta(max_length=32)] = ""


class Checkpoints(Request[list[CheckpointRow]], frozen=True):
    """Without `ve`, lists the checkpoints of all VEs."""

    ve: str = ""


class Forget(Request[None], frozen=True):
    ve: str
    checkpoint: int


class Restore(Request[list[Outcome]], frozen=True):
    """`checkpoint`: 0 is the newest. A `dry_run` only checks that the checkpoint is usable.

    `force` restores it even if a scrub has found it damaged.
    """

    ve: str
    checkpoint: int = 0
    dry_run: bool = False
    force: bool = False


class Cloned(msgspec.Struct, frozen=True):
    """`notes` say how the new `ve` differs from the original."""

    ve: str
    vms: tuple[Outcome, ...]
    notes: tuple[str, ...]


class Clone(Request[Cloned], frozen=True):
    """Copy a VM or VE as the VE `name`. By default, VMs `start` if their originals run.

    `address` and `gateway` replace the first static LAN address of a single VM. Other NICs use DHCP.
    With a `checkpoint`, the clone has the disks and settings of that time.
    """

    target: str
    name: str
    start: bool | None = None
    address: str = ""
    gateway: str = ""
    checkpoint: int = 0


class ClonePart(Request[Cloned], frozen=True):
    """Copy this site's part of `ve` as its part of the whole `clone`. `volumes` has the disks' new names."""

    ve: str
    clone: VirtualEnvironment
    volumes: dict[str, str]
    start: bool | None = None
    checkpoint: int = 0
    dry_run: bool = False


class CreatedTemplate(msgspec.Struct, frozen=True):
    image: str
    notes: tuple[str, ...]


class CreateTemplate(Request[CreatedTemplate], frozen=True):
    """Make an `image` of a VM's boot disk, with the VM's hardware and size as defaults.

    `as_version`: make the next version of `image`, which keeps its defaults.
    """

    vm: str
    image: str
    as_version: bool | msgspec.UnsetType = msgspec.UNSET

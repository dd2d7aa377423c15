"""Requests about VMs: list, power, move."""

from __future__ import annotations

from typing import Annotated

import msgspec

from lucos.api import answers
from lucos.api.answers import (
    Outcome,
    VmRow,
)
from lucos.api.requests.base import Request
from lucos.model.tags import Tags
from lucos.model.vm.fields import SHUTDOWN_MAX_S
from lucos.model.vm.hardware import CD_DRIVES


class Ps(Request[list[VmRow]], frozen=True):
    """`stopped`: include stopped VMs. `quick`: wait less than a second for hosts."""

    ve: str = ""
    stopped: bool = False
    quick: bool = False
    tags: Tags = ()


class Info(Request[answers.Info], frozen=True):
    """`name`: a VM, VE, vjob, host or data disk. `@h1` is always a host, `data+disk` a disk."""

    name: str


class Pause(Request[list[Outcome]], frozen=True):
    """`target`, here and below: a VM, or a VE for all its VMs. `tags` select VEs instead."""

    target: str = ""
    tags: Tags = ()


class Resume(Request[list[Outcome]], frozen=True):
    target: str = ""
    tags: Tags = ()


class Stop(Request[list[Outcome]], frozen=True):
    """Shut VMs down. Their power is cut after `timeout_s`; 0 means each VM's `shutdown_timeout_s`.

    Their disks stay on their hosts. With `store`, it ends when the image store has them.
    """

    target: str = ""
    timeout_s: Annotated[float, msgspec.Meta(ge=0, le=SHUTDOWN_MAX_S)] = 0.0
    store: bool = False
    tags: Tags = ()


class Kill(Request[list[Outcome]], frozen=True):
    """`confirmed`, here and below: the VEs that the user saw. It is refused if `tags` select more."""

    target: str = ""
    tags: Tags = ()
    confirmed: tuple[str, ...] = ()


class Reboot(Request[list[Outcome]], frozen=True):
    """`hard`: reset the VMs without shutting their guests down."""

    target: str = ""
    hard: bool = False
    tags: Tags = ()
    confirmed: tuple[str, ...] = ()


class Start(Request[list[Outcome]], frozen=True):
    """`from_store`: use the stored disks, even if a lost host had newer data."""

    target: str = ""
    from_store: bool = False
    tags: Tags = ()


class Delete(Request[list[Outcome]], frozen=True):
    """Delete VMs. With `keep_disks`, their disks become images."""

    target: str = ""
    keep_disks: bool = False
    tags: Tags = ()
    confirmed: tuple[str, ...] = ()


class Adopt(Request[Outcome], frozen=True):
    vm: str
    ve: str = ""
    node: str = ""


class Release(Request[Outcome], frozen=True):
    vm: str


class Migrate(Request[Outcome], frozen=True):
    """Live-migrate a VM. The default `node` is its replica's host, or else the least loaded eligible host.

    `node` may also be an autonomous site, or SITE/HOST. Then `vm` may be a whole VE, and need not run.
    """

    vm: str
    node: str = ""
    force: bool = False


class Cdrom(Request[Outcome], frozen=True):
    """Put an `image` into a CD drive of a VM; "" empties the drive."""

    vm: str
    image: str = ""
    drive: Annotated[int, msgspec.Meta(ge=1, le=CD_DRIVES)] = 1

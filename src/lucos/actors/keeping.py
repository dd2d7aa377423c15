"""Messages to the hypervisor port about disks that no VM uses. Any host can answer them."""

from __future__ import annotations

from lucos.actors.message import Message


class Forget(Message, frozen=True):
    """Delete versions (`NAME@NUMBER`) of checkpoints, unless in use or gone; answered by `Performed`."""

    call_id: int
    images: tuple[str, ...]


class Discard(Message, frozen=True):
    """Delete the disks of VMs, even of those that have yet to end; answered by `Performed`.

    With `keep` they stay as images.
    """

    call_id: int
    vms: tuple[str, ...]
    keep: bool = False


class Revert(Message, frozen=True):
    """Revert the image of a stopped VM or unused data disk to `NAME@VERSION`.

    Answered by `Performed` with the resulting version. `NAME` alone only asks for that version.
    """

    call_id: int
    image: str

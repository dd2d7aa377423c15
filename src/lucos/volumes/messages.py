"""Questions to the keeper of a host's volumes from other actors. `resources.messages` has the host actor's."""

from __future__ import annotations

from lucos.actors import Message
from lucos.actors.keeping import LocalDisk


class CheckVolumes(Message, frozen=True):
    """Compare these volumes' records with this host's disks now; answered by `VolumesChecked`, if it has a `call_id`.

    The host brings those that are set aside to the store if their ids are in `store`, or all with `evacuate`.
    That also concerns all disks on the host, whatever their `names`.
    """

    call_id: int
    names: tuple[str, ...] = ()
    store: tuple[str, ...] = ()
    evacuate: bool = False


class VolumesChecked(Message, frozen=True):
    """The host's disks of these volumes, and by volume name why the last step has `failed`."""

    call_id: int
    disks: tuple[LocalDisk, ...] = ()
    failed: dict[str, str] = {}
    error: str = ""


class TendVolumes(Message, frozen=True):
    """To an environments tracker: drop what has been set aside for long enough. No answer.

    `full` names a host whose drive is nearly full.
    """

    full: str = ""

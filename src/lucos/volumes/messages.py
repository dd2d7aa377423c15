"""Messages to the keeper of a host's volumes. `resources.messages` has those of the host actor."""

from __future__ import annotations

from lucos.actors import Message
from lucos.actors.keeping import LocalDisk


class CheckVolumes(Message, frozen=True):
    """Compare these volumes' records with this host's disks now. With a `call_id`, `VolumesChecked` answers.

    With `everything` the answer has all disks of the host. The host brings the ended disks to the store
    now whose volumes are in `store`: by name, or by id if they are set aside. `stopped` means all that are
    not set aside, and `evacuate` all.
    """

    call_id: int
    names: tuple[str, ...] = ()
    store: tuple[str, ...] = ()
    everything: bool = False
    stopped: bool = False
    evacuate: bool = False


class StopKeeping(Message, frozen=True):
    """This host has left its LUC. Its disks stay as they are."""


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

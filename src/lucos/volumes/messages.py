"""Messages to a host's volume manager. The host actor's requests are in `resources.messages`."""

from __future__ import annotations

from lucos.actors import Answer, Ask, Message
from lucos.actors.disks import LocalDisk

ANSWER_S = 15.0


class CheckVolumes(Ask["VolumesChecked"], frozen=True):
    """Compare these volumes' records with this host's disks now. With a `call_id`, `VolumesChecked` answers.

    With `everything`, the answer lists all disks of the host. The host uploads the closed disks of the
    volumes in `store`, given by name, or by id if they are in the trash. `stopped` uploads all closed disks
    without a replica, except the trash. `evacuate` uploads all. With `pooled`, both spare each disk that
    `stays_in_pools`. `seals` are the ids of seals to upload.
    """

    names: tuple[str, ...] = ()
    store: tuple[str, ...] = ()
    everything: bool = False
    stopped: bool = False
    evacuate: bool = False
    seals: tuple[str, ...] = ()
    pooled: bool = False


class StopKeeping(Message, frozen=True):
    """Stop the volume manager, because this host has left its cluster. Its disks stay unchanged."""


class VolumesChecked(Answer, frozen=True):
    """The host's disks of these volumes, and by volume name or seal why the last step has `failed`.

    `replicas`, in the answer to `everything`: see `FetchReport`.
    """

    disks: tuple[LocalDisk, ...] = ()
    failed: dict[str, str] = {}
    error: str = ""
    replicas: dict[str, str] = {}


class TendVolumes(Message, frozen=True):
    """To an environments tracker: delete expired volumes from the trash. No answer.

    `full` names a host with a nearly full drive. Its `spared` disks are on other drives.
    """

    full: str = ""
    spared: frozenset[str] = frozenset()

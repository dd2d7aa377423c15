"""What a disk's folder says about its replicas, for the next process that opens it."""

from __future__ import annotations

from pathlib import Path

import msgspec

from lucos.common.atomic_files import sync_folder, write_durably
from lucos.model.ready import ready

FILE = "replicas.json"


@ready
class Known(msgspec.Struct, frozen=True):
    """A `Follower`. It may differ in the chunks `behind` (see `Bitmap.saved`)."""

    id: str
    node: str
    address: str
    record: str = ""
    noted: bool = False
    worth_keeping: bool = False
    awaited: bool = False
    behind: dict[int, bytes] = {}


@ready
class State(msgspec.Struct, frozen=True):
    """Unless it was `closed`, the replicas may also differ in the hot regions of the activity log.

    `strays`: records that it does not name may say that something is in step.
    """

    replicas: tuple[Known, ...] = ()
    strays: bool = True
    closed: bool = False

    @property
    def in_step(self) -> str:
        """The host that had all that was flushed, when this was written."""
        return next((known.node for known in self.replicas if known.noted and known.record), "")


def read_state(folder: Path) -> State | None:
    try:
        return msgspec.json.decode((folder / FILE).read_bytes(), type=State)
    except (FileNotFoundError, msgspec.MsgspecError):
        return None


def write_state(folder: Path, state: State) -> None:
    write_durably(folder / FILE, msgspec.json.encode(state))


def forget_state(folder: Path) -> None:
    """Before the disk is written without its replicas."""
    if (folder / FILE).exists():
        (folder / FILE).unlink()
        sync_folder(folder)

"""What a disk's folder says about its replicas, for the next process that opens it."""

from __future__ import annotations

from pathlib import Path

import msgspec
from msgspec.structs import replace

from lucos.common.atomic_files import sync_folder, write_durably
from lucos.model.ready import ready

FILE = "replicas.json"


@ready
class Known(msgspec.Struct, frozen=True):
    """The saved state of a `Follower`. `behind` has the chunks that may differ (see `Bitmap.saved`)."""

    id: str
    node: str
    address: str
    record: str = ""
    noted: bool = False
    worth_keeping: bool = False
    awaited: bool = False
    behind: dict[int, bytes] = {}
    seals: frozenset[str] = frozenset()
    asynchronous: bool = False


@ready
class State(msgspec.Struct, frozen=True):
    """A disk's saved replica state. Unless `closed`, replicas may also differ in the hot regions.

    `strays`: records not listed here may still declare a replica in sync.
    """

    replicas: tuple[Known, ...] = ()
    strays: bool = True
    closed: bool = False

    @property
    def in_sync(self) -> str:
        """The host whose replica was in sync when the state was saved."""
        return next((known.node for known in self.replicas if known.noted and known.record), "")

    @property
    def seals(self) -> frozenset[str]:
        """The seals of that replica."""
        return next((known.seals for known in self.replicas if known.noted and known.record), frozenset())

    @property
    def is_asynchronous(self) -> bool:
        return any(known.asynchronous for known in self.replicas)

    def id_on(self, node: str) -> str:
        return next((known.id for known in self.replicas if known.node == node), "")


def read_state(folder: Path) -> State | None:
    try:
        return msgspec.json.decode((folder / FILE).read_bytes(), type=State)
    except (FileNotFoundError, msgspec.MsgspecError):
        return None


def write_state(folder: Path, state: State) -> None:
    write_durably(folder / FILE, msgspec.json.encode(state))


def make_asynchronous(folder: Path) -> None:
    """Call this or `forget_state` before the disk is written without its replicas."""
    if before := read_state(folder):
        kept = (it for it in before.replicas if not it.awaited)
        after = State(tuple(replace(it, record="", noted=False, asynchronous=True) for it in kept))
        if after != before:
            write_state(folder, after)


def forget_state(folder: Path) -> None:
    if (folder / FILE).exists():
        (folder / FILE).unlink()
        sync_folder(folder)

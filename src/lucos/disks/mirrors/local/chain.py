"""What a mirror's folder records about its layers and seals. Without that record it has one layer."""

from __future__ import annotations

import errno
import os
from array import array
from collections.abc import Iterable
from contextlib import suppress
from itertools import pairwise
from pathlib import Path

import msgspec
from msgspec.structs import replace

from lucos.common.atomic_files import rename_durably, write_durably
from lucos.common.cephfs import sync_size
from lucos.common.errors import OperationFailed
from lucos.disks.mirrors.local.damage import HEAD, Damage
from lucos.images.blobs import Version
from lucos.images.plain_file import stored_bytes
from lucos.model.ready import ready

CHAIN = "layers.json"
_SPARE, _SPARE_EXTRA_BYTES = "layers.spare", 256
"""Holds the space for the next `CHAIN`, as a full drive is when seals must be dropped."""
DISK = "disk"
"""The sparse file of the bottom layer. The process that has the mirror open holds a lock on it."""
MASKS, FLUSHED, MODIFIED, CHECKSUMS = "masks", "flushed", "modified", "checksums"

BOOKMARKS_MAX, LAYERS_MAX = 4, 240
"""Layers include those of bookmarks, and those that wait for a merge. The NBD core maps 255 files."""


@ready
class Seal(msgspec.Struct, frozen=True):
    """A disk at one instant: the layers up to the sealed one, over `base`.

    A `temporary` seal is not replicated, and a migration discards it.
    """

    id: str
    base: Version
    temporary: bool = False


@ready
class Entry(msgspec.Struct, frozen=True):
    """A layer, by the `number` in its file names, and the seal that ended it.

    `bitmap` numbers the file that lists the seal's modified chunks, and is 0 once the seal is dropped.
    `bookmarks` keep the later layers apart after that, as their masks tell what has changed since.
    """

    number: int
    seal: Seal | None = None
    bitmap: int = 0
    bookmarks: tuple[str, ...] = ()

    @property
    def is_boundary(self) -> bool:
        """Whether the next layer must not be merged into this one."""
        return bool(self.bitmap or self.bookmarks)


@ready
class Chain(msgspec.Struct, frozen=True):
    """The layers, bottom first. `released` has the bases of dropped seals until they are unpinned.

    `evicted` has the ids of the last temporary seals that were dropped for lack of space.
    `linked`: a clone and its original may share some of these files.
    `next_chunk`: where the copy of the `incoming` seals continues; see `seal_transfer`.
    """

    entries: tuple[Entry, ...] = (Entry(0),)
    last_number: int = 0
    released: frozenset[tuple[str, int]] = frozenset()
    evicted: tuple[str, ...] = ()
    linked: bool = False
    next_chunk: int | None = None
    damage: Damage = {}

    @property
    def incoming(self) -> frozenset[str]:
        return frozenset(it.seal.id for it in self.entries if it.seal and self.next_chunk is not None)

    @property
    def incoming_bitmaps(self) -> dict[str, int]:
        """The `bitmap` that each incoming seal will have."""
        pairs = pairwise(self.entries) if self.incoming else ()
        return {entry.seal.id: above.number for entry, above in pairs if entry.seal}

    @property
    def seals(self) -> list[Seal]:
        return [entry.seal for entry in self.entries if entry.seal and entry.bitmap]

    @property
    def lasting(self) -> frozenset[str]:
        """The ids of the seals that are not temporary."""
        return frozenset(seal.id for seal in self.seals if not seal.temporary)

    @property
    def temporary(self) -> list[str]:
        return [seal.id for seal in self.seals if seal.temporary]

    @property
    def bases(self) -> set[tuple[str, int]]:
        """The blob and number of each version that the seals need."""
        return {(seal.base.blob, seal.base.number) for seal in self.seals}

    def with_entries(self, entries: Iterable[Entry]) -> Chain:
        after = replace(self, entries=tuple(entries))
        return replace(after, released=self.released | (self.bases - after.bases)).with_damage({})

    def with_damage(self, changes: Damage) -> Chain:
        known = {HEAD, *self.incoming, *(seal.id for seal in self.seals)}
        damage = {seal: marks for seal, marks in (self.damage | changes).items() if marks and seal in known}
        return replace(self, damage=damage)

    def without(self, seal: str) -> Chain:
        return self.with_entries(
            replace(it, bitmap=0) if it.seal and it.seal.id == seal else it for it in self.entries
        )

    def position(self, seal: str, *, bookmarked: bool = False) -> int | None:
        """The index of a seal's layer. With `bookmarked`, also of a dropped seal that has a bookmark."""
        for at, entry in enumerate(self.entries):
            if entry.seal and entry.seal.id == seal and (entry.is_boundary if bookmarked else entry.bitmap):
                return at
        return None


def layer_file(folder: Path, kind: str, number: int) -> Path:
    return folder / (f"{kind}.{number}" if number else kind)


def numbered_files(folder: Path, kind: str) -> dict[int, Path]:
    """The files of one kind above the bottom layer, top first."""
    found = {int(path.suffix[1:]): path for path in folder.glob(f"{kind}.*") if path.suffix[1:].isdigit()}
    return dict(sorted(found.items(), reverse=True))


def read_chain(folder: Path) -> Chain:
    """Raises `OperationFailed` if the record is damaged."""
    try:
        return msgspec.json.decode((folder / CHAIN).read_bytes(), type=Chain)
    except FileNotFoundError:
        return Chain()
    except (msgspec.MsgspecError, UnicodeError) as error:
        raise OperationFailed(f"{folder / CHAIN} is damaged: {error}") from None


def write_chain(folder: Path, chain: Chain) -> None:
    """Replace the record durably. On a full drive, that fails only if the file system is copy-on-write."""
    content, spare = msgspec.json.encode(chain), folder / _SPARE
    try:
        write_durably(folder / CHAIN, content)
    except OSError as error:
        if error.errno not in (errno.ENOSPC, errno.EDQUOT) or not spare.exists():
            raise
        with spare.open("r+b") as file:
            file.write(content.ljust(os.fstat(file.fileno()).st_size))
            file.flush()
            os.fdatasync(file.fileno())
            sync_size(file.fileno())
        # The old record becomes the next spare, as any other writer could take its blocks once they are free.
        old = folder / f"{CHAIN}.tmp"
        with suppress(OSError):
            old.hardlink_to(folder / CHAIN)
        rename_durably(spare, folder / CHAIN)
        with suppress(OSError):
            old.rename(spare)
    with suppress(OSError), spare.open("ab") as file:
        file.write(b" " * (len(content) + _SPARE_EXTRA_BYTES - file.tell()))


def allocated_bytes(folder: Path) -> int:
    """The space that the data of all layers takes; 0 without a mirror."""
    size_bytes = 0
    for path in (*numbered_files(folder, DISK).values(), folder / DISK):
        with suppress(OSError):
            size_bytes += stored_bytes(path)
    return size_bytes


def flushed_masks(folder: Path, first: int, count: int) -> array[int]:
    """For each chunk of a range, the blocks that some layer has durably. Raises `OSError`."""

    def read(path: Path) -> int:
        with path.open("rb", buffering=0) as file:
            return int.from_bytes(os.pread(file.fileno(), 8 * count, 8 * first), "little")

    bits = 0
    for path in numbered_files(folder, FLUSHED).values():  # top first, as a merge moves blocks down
        with suppress(FileNotFoundError):
            bits |= read(path)
    return array("Q", (bits | read(folder / FLUSHED)).to_bytes(8 * count, "little"))

"""The version that a mirror is based on: recorded in its folder, pinned in the store."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path
from typing import Literal

import msgspec

from lucos.common.atomic_files import write_durably
from lucos.common.errors import OperationFailed, Refused, UnknownObject
from lucos.disks.mirrors.handover import pack, unpack
from lucos.disks.mirrors.local.chain import DISK, layer_file, read_chain
from lucos.images.blobs import Blobs, Snapshot, Version
from lucos.images.blobs.blobs import SAVE
from lucos.images.plain_file import check_file_size
from lucos.images.stores.base import Data
from lucos.model.ready import ready

FILE = "state.json"
STRAY_PINS = "stray-pins"
"""An empty file: the mirror may have more pins than that of its base."""
UNSURE = "unsure"
"""A placeholder boot id: trust only flushed data, as after a host crash."""


@ready
class MirrorState(msgspec.Struct, kw_only=True):
    """What `state.json` says."""

    id: str
    """16 hex digits, random: by them the mirror knows versions that it published."""
    blob: str
    number: int
    size_bytes: int
    chunk_bytes: int
    epoch: int
    boot: str = ""
    """The host's boot id when the mirror was opened; empty after a clean close."""
    elsewhere: list[int] = []
    """Chunks modified on the source host. Cleared once all are durable on this host."""
    elsewhere_bitmap: bytes = b""
    """The complete set as a bitmap, if `elsewhere` is truncated: see `Handover`."""
    version: Version | None = None
    """The version itself, so that the store need not be asked; mirrors of earlier releases have none."""
    own: bool = True
    """False while the mirror has no blob of its own, as the store was unreachable at its creation."""
    logged: bool | Literal["layered"] = False
    """Whether the mirror keeps an activity log. Those of earlier releases do not.

    Releases without layers cannot decode "layered", so they never serve the bottom layer as the disk.
    """
    layer_bytes: int = 0
    """The size of each layer when the mirror was last opened; 0 if unknown. `size_bytes` may have grown."""

    def elsewhere_flags(self) -> bytes:
        """A byte per chunk, 1 if `elsewhere`; empty if there are none. Raises `OperationFailed`."""
        if not self.elsewhere:
            return b""
        chunks = -(-self.size_bytes // self.chunk_bytes)
        try:
            flags = bytearray(unpack(self.elsewhere_bitmap, chunks) if self.elsewhere_bitmap else chunks)
            for chunk in self.elsewhere:
                flags[chunk] = 1
        except (ValueError, IndexError) as error:
            raise OperationFailed(f"the {FILE} of a disk is damaged: {error}") from None
        return bytes(flags)


class Base:
    """A mirror's base version. Loaded lazily, so that a complete mirror works without the store."""

    def __init__(self, folder: Path, blobs: Blobs) -> None:
        self.folder = folder
        self._blobs = blobs
        self._snapshot: Snapshot | None = None
        try:
            self.state = msgspec.json.decode((folder / FILE).read_bytes(), type=MirrorState)
        except FileNotFoundError:
            raise UnknownObject(f"there is no mirror in {folder}") from None
        except (msgspec.MsgspecError, UnicodeError) as error:
            raise OperationFailed(f"{folder / FILE} is damaged: {error}") from None

    def snapshot(self) -> Snapshot:
        """The snapshot of the base version. Raises `LucError` if it is unavailable."""
        if self._snapshot is None:
            if self.state.version is None:
                self.state.version = self._blobs.open(self.state.blob, self.state.number).version
            self._snapshot = self._blobs.snapshot(self.state.version)
        return self._snapshot

    def stored(self) -> Version:
        """Raises `UnknownObject` if its number means another version, as in a registry from a backup."""
        if (known := self.state.version) and known.is_empty_base:
            return known
        stored = self._blobs.open(self.state.blob, self.state.number).version
        if stored.root != (known or stored).root:
            raise UnknownObject("the store has lost the version that this disk began with")
        return stored

    def save(self) -> None:
        write_state(self.folder, self.state)

    def move(self, version: Version, epoch: int | None = None) -> None:
        """Rebase onto a version that has the same data wherever the mirror is unmodified.

        `epoch` is the disk's new epoch, if that changes.
        """
        before = self.state
        stray = (self.folder / STRAY_PINS).exists()
        note_stray_pins(self.folder)
        snapshot = self._blobs.snapshot(self._blobs.pin(before.id, version.blob, version.number))
        for base in () if before.own else read_chain(self.folder).bases:
            with suppress(UnknownObject):  # that costs a seal, and must not cost the disk
                self._blobs.pin(before.id, *base)
        after = msgspec.structs.replace(
            before,
            blob=version.blob,
            number=version.number,
            size_bytes=snapshot.size_bytes,
            version=snapshot.version,
            own=True,
        )
        if epoch is not None:
            after.epoch = epoch
        if before.elsewhere_bitmap and after.size_bytes != before.size_bytes:
            after.elsewhere_bitmap = pack(before.elsewhere_flags().ljust(snapshot.version.chunks, b"\0"))
        write_state(self.folder, after)
        self.state, self._snapshot = after, snapshot
        if before.own and (before.blob, before.number) not in read_chain(self.folder).bases:
            self._blobs.unpin(before.id, before.blob, before.number)
        if not stray:
            (self.folder / STRAY_PINS).unlink(missing_ok=True)

    def follow(self, version: Version, epoch: int | None = None) -> None:
        """Like `move`, for a mirror that has no blob of its own. The store is not asked."""
        after = msgspec.structs.replace(self.state, blob=version.blob, number=version.number, version=version)
        if epoch is not None:
            after.epoch = epoch
        write_state(self.folder, after)
        self.state, self._snapshot = after, None

    def grow(self, size_bytes: int) -> None:
        """Extend the disk of a closed mirror with zeros. Raises `LucError`."""
        self.catch_up()
        if size_bytes > self.state.size_bytes:
            check_file_size(
                layer_file(self.folder, DISK, read_chain(self.folder).entries[-1].number), size_bytes
            )
            with self._blobs.protecting():
                version = self.snapshot().version
                self.move(self._blobs.enlarge(version, size_bytes, bytes.fromhex(self.state.id)))

    def whole(self, chunk: int, data: Data) -> tuple[int, Data]:
        """A chunk at its length in the blob, which may have grown since the disk was opened."""
        size = min(self.state.chunk_bytes, self.state.size_bytes - chunk * self.state.chunk_bytes)
        return chunk, data if len(data) == size else bytes(data).ljust(size, b"\0")

    def catch_up(self) -> None:
        """Rebase onto the latest version, if each newer one is this mirror's or changed only the holder.

        A mirror misses its own version if it stops, or loses the store, during a commit.
        """
        if not self.state.own:
            return
        with self._blobs.records.surely():
            latest = self._blobs.latest(self.state.blob)
        if latest.placeholder is not msgspec.UNSET:
            if latest.repeats(self.snapshot().version):
                return
            try:
                self.stored()  # a placeholder may have taken the number of a lost base
            except UnknownObject as error:
                raise Refused(error.message, hint=SAVE) from None
        if latest.number <= self.state.number:
            return
        if latest.root == self.snapshot().version.root:
            self.move(latest)  # past the versions of `insert_seal`
        for number in range(self.state.number + 1, latest.number + 1):
            try:
                version = self._blobs.open(self.state.blob, number).version
            except UnknownObject:  # that of a deleted checkpoint
                continue
            is_passed = number < latest.number or version.repeats(self.snapshot().version)
            if version.placeholder is not msgspec.UNSET and is_passed:
                continue
            if version.writer[:8].hex() != self.state.id and version.root != self.snapshot().version.root:
                raise Refused(
                    f"others have published version {number} since this disk began with {self.state.number}",
                    hint=SAVE,
                )
            self.move(version)


def note_stray_pins(folder: Path) -> None:
    with suppress(OSError):  # a full drive must not keep a disk from being stored
        (folder / STRAY_PINS).touch()


def write_state(folder: Path, state: MirrorState) -> None:
    write_durably(folder / FILE, msgspec.json.encode(state))

"""Lets the process of a backup read sealed disks from the disk service of any host, including its own."""

from __future__ import annotations

import logging
import zlib
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import lru_cache
from typing import Annotated

import msgspec

from lucos.actors.boot import boot_id
from lucos.common.errors import InputError, LucError, OperationFailed, UnknownObject
from lucos.disks.guest.seals import Seals
from lucos.disks.mirrors import Mirror
from lucos.disks.mirrors.sealed_disk import SealedDisk
from lucos.images.blobs.chunks import CODECS, digest, pack, unpack, zeros_digest
from lucos.images.blobs.tree import FANOUT
from lucos.images.peer import Peer
from lucos.images.stores.base import Data, NoObject, StoreAway, StoreFailed
from lucos.images.stores.outages import retried
from lucos.images.stores.wire import Certificates, Dialler, Frame, Op, Timeouts
from lucos.model.ready import ready

OPEN_MAX = 8
LEAVES_MAX = 32
"""Leaves of hashes in one answer."""
TIMEOUTS = Timeouts(connect_s=10.0, stalled_s=120.0, dead_s=30.0)

log = logging.getLogger("lucos.images")

_Index = Annotated[int, msgspec.Meta(ge=0)]
_Hashes = dict[int, bytes | None]


class _Describe(msgspec.Struct, tag="describe"):
    pass


class _Changed(msgspec.Struct, tag="changed"):
    since: str


class _Hash(msgspec.Struct, tag="hash"):
    """Asks for the hashes of one or more leaves. With `read`, the disk's host computes the unknown ones."""

    leaf: _Index
    read: bool


class _Read(msgspec.Struct, tag="read"):
    """The answer is the number of a codec in one byte, and the chunk."""

    index: _Index
    compress: bool


class _Bookmark(msgspec.Struct, tag="bookmark"):
    name: Annotated[str, msgspec.Meta(pattern=r"\A[0-9a-f]{16}\Z")]


@ready
class _Description(msgspec.Struct):
    """`state` names the seal and the host's boot: no list of changes is trusted across a host crash."""

    state: str
    size_bytes: int
    chunk_bytes: int
    codec: str
    nvram: dict[str, bytes]


_Request = _Describe | _Changed | _Hash | _Read | _Bookmark
_REQUESTS = msgspec.msgpack.Decoder(_Request)
_LEAVES = msgspec.msgpack.Decoder(dict[int, _Hashes])


def seal_reader(seals: Seals) -> Callable[[Frame, bytearray], bytes]:
    """Answers `Op.SEAL_READ`."""
    # Opening reads a bitmap of the whole disk. A reader fails once its seal is dropped or its disk is closed.
    opened = lru_cache(maxsize=OPEN_MAX)(seals.open)

    def answer(frame: Frame, payload: bytearray) -> bytes:
        seal, request = frame.key, _REQUESTS.decode(payload)
        try:
            if isinstance(request, _Hash | _Read):
                with suppress(OperationFailed):
                    return _answer(seals, seal, *opened(seal), request)
            opened.cache_clear()
            return _answer(seals, seal, *seals.open(seal), request)
        except UnknownObject as error:
            raise NoObject(error.message) from None
        except OSError as error:
            raise OperationFailed(error.strerror or str(error), hint="luc doctor --all") from None

    return answer


def _answer(seals: Seals, seal: str, mirror: Mirror, disk: SealedDisk, request: _Request) -> bytes:
    chunks = -(-disk.size_bytes // disk.chunk_bytes)
    match request:
        case _Describe():
            about = _Description(
                f"{seal} {boot_id()}", disk.size_bytes, disk.chunk_bytes, disk.base.codec, seals.nvram(seal)
            )
            return msgspec.msgpack.encode(about)
        case _Changed(since):
            earlier, _, boot = since.partition(" ")
            blocks = mirror.seals.changed(earlier, seal) if boot == boot_id() else None
            return b"" if blocks is None else zlib.compress(blocks.flags(0, chunks), 1)
        case _Hash(leaf, read) if leaf * FANOUT < chunks:
            return msgspec.msgpack.encode(dict(_leaves(disk, range(leaf * FANOUT, chunks), read=read)))
        case _Read(index, compress) if index < chunks:
            codec, data = pack(_chunk(disk, index), CODECS["zstd" if compress else "none"])
            return bytes([codec]) + data
        case _Bookmark(name):
            mirror.seals.bookmark(seal, name)
            return b""
        case _:
            raise InputError(f"the sealed disk has only {chunks} chunks")


def _chunk(disk: SealedDisk, index: int) -> memoryview:
    buffer = memoryview(bytearray(disk.chunk_bytes))
    return buffer[: disk.read_chunk(index, buffer)]


def _leaves(disk: SealedDisk, chunks: range, *, read: bool) -> Iterator[tuple[int, _Hashes]]:
    zeros = zeros_digest(disk.chunk_bytes)
    for first in chunks[::FANOUT][:LEAVES_MAX]:
        hashes = disk.known_hashes(first, min(FANOUT, chunks.stop - first))
        if slow := read and None in hashes:
            hashes = [each or digest(_chunk(disk, index)) for index, each in enumerate(hashes, first)]
        yield first // FANOUT, {at: each for at, each in enumerate(hashes) if each != zeros}
        if slow:
            return


class SealedContent:
    """A `Content` on the host `peer`. Raises `UnknownObject` once the seal is gone, as after a migration.

    A `remote` host compresses what it sends. Without a list of changes, it sends hashes first.
    """

    def __init__(
        self, volume: str, seal: str, peer: Peer, certificates: Certificates | None, *, remote: bool
    ) -> None:
        self._id, self._volume, self._node, self._remote = seal, volume, peer.name, remote
        self._dialler = Dialler(peer.host, peer.port, certificates, TIMEOUTS)
        self._leaves: dict[int, _Hashes] = {}
        self._compare = False
        try:
            about = msgspec.msgpack.decode(self._ask(_Describe()), type=_Description)
        except BaseException:
            self.close()
            raise
        self.size_bytes, self.chunk_bytes = about.size_bytes, about.chunk_bytes
        self.seal, self.codec, self.nvram = about.state, about.codec, about.nvram

    def close(self) -> None:
        self._dialler.close()

    def changed(self, since: str) -> bytes | None:
        flags = self._ask(_Changed(since)) if since else b""
        self._compare = self._remote and not flags
        if not flags:
            log.info("the backup reads all of %s: %s has not tracked its changes", self._volume, self._node)
        return zlib.decompress(flags) if flags else None

    def hashes(self, leaf: int) -> _Hashes:
        if leaf not in self._leaves:
            self._leaves = _LEAVES.decode(self._ask(_Hash(leaf, self._compare)))
        return self._leaves[leaf]

    def read(self, index: int) -> Data:
        answer = memoryview(self._ask(_Read(index, self._remote)))
        return unpack(bytes(answer[1:]), answer[0], self.chunk_bytes) if answer[0] else answer[1:]

    def bookmark(self, repository_id: str) -> None:
        """Have the disk's host track the changes since this seal, for the next backup to that target."""
        try:
            self._ask(_Bookmark(digest(repository_id.encode())[:8].hex()))
        except LucError as error:
            log.warning("the next backup reads the whole disk: %s", error.message)

    @retried
    def _ask(self, request: _Request) -> bytearray:
        failed = f"cannot read {self._volume} on {self._node}"
        try:
            with self._dialler.connection() as connection:
                connection.send(Op.SEAL_READ, self._id, payload=msgspec.msgpack.encode(request))
                return connection.answer()
        except NoObject:
            why = "the disk has migrated, or was replaced or removed"
            raise UnknownObject(f"{failed}: {why}", hint="try again") from None
        except StoreFailed as error:
            kind = StoreAway if isinstance(error, StoreAway) else OperationFailed
            raise kind(f"{failed}: {error.message}", hint=error.hint) from None
        except OSError as error:
            raise StoreAway(f"{failed}: {error.strerror or error}", hint="luc doctor --all") from None

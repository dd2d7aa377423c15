"""The conversation that copies one version. Each message is MessagePack with a length prefix.

1. The sender describes the version. The receiver names the `Origin` of its last complete copy.
2. If the sender lacks that origin, the receiver sends a digest of each leaf of its tree.
3. The sender offers the hashes of the differing chunks in batches, and sends the chunks that are wanted.
4. After an empty batch, the receiver answers with its `Copy`.

For a `Pin`, the sender adds the digests of its leaves to step 1, and offers whole leaves. The receiver thus
verifies each hash before it looks up or stores the chunk.
"""

from __future__ import annotations

import re
import socket
from collections.abc import Callable, Iterable, Iterator
from hashlib import blake2b
from itertools import groupby, islice
from typing import Annotated, TypeVar

import msgspec
from msgspec import Meta

from lucos.api.requests.images import DISK_BYTES_MAX
from lucos.common.errors import LucError, Refused, Unreachable, from_wire
from lucos.common.frames import FLAGGED, Framing
from lucos.common.jsonlines import Failure
from lucos.common.plain import plain
from lucos.images.blobs import Snapshot
from lucos.images.blobs.chunks import CHUNK_BYTES_MAX, CHUNK_BYTES_MIN, digest
from lucos.images.blobs.tree import FANOUT
from lucos.model.ready import ready

SLOT_SUFFIX = "+copy"
OFFER_CHUNKS = 1024
"""Chunks for each round trip: usually 256 MiB."""
GROUP_BYTES = 4 * 2**20
"""The unit of work of one thread."""
GROUPS_MAX = 8
ERROR_CHARS_MAX = 2000

T = TypeVar("T")
Progress = Callable[[int, int], None]
"""Gets the bytes done and the total, of one version's differences."""
Count = Annotated[int, Meta(ge=0)]
Blob = Annotated[str, Meta(pattern=r"^[0-9a-f]{16}\Z")]
Hash = Annotated[bytes, Meta(min_length=32, max_length=32)]

_FRAMES = Framing(FLAGGED, CHUNK_BYTES_MAX + 1024)  # the flag marks a `Failure`
ready(Failure)


class Pin(msgspec.Struct, frozen=True):
    """The content of `name@version` in the site `origin`. `digest` covers data, `about` and NVRAM."""

    name: str
    digest: str
    size_bytes: int
    data_bytes: int
    about: dict[str, str]
    origin: str
    version: int = 0

    @property
    def image(self) -> str:
        """Its name in every site. Without . and +, it cannot be taken for the disk of a VM."""
        return f"{re.sub('[.+]', '-', self.name)[:100]}-{self.digest[:12]}"


class Source(msgspec.Struct, frozen=True):
    """A `reference` such as `NAME@7`, or else the version `number` of a `blob`. Both must agree."""

    reference: str = ""
    blob: str = ""
    number: int = 0
    pinned: bool = False


class Slot(msgspec.Struct, frozen=True):
    """The hidden image that receives a disk. Version `keep` and the newest few versions stay."""

    image: str
    size_bytes_max: int = DISK_BYTES_MAX
    keep: int = 0
    hint: str = "repeat the command"
    """What to do about a disk that is too large."""
    pin: Pin | None = None


class Copy(msgspec.Struct, frozen=True):
    """A complete version in the receiver's store. `sent_bytes` counts compressed chunks."""

    image: str
    blob: Blob
    number: int
    size_bytes: int
    sent_bytes: int

    @property
    def reference(self) -> str:
        return f"{self.image}@{self.number}"


@ready
class Origin(msgspec.Struct, frozen=True):
    blob: Blob
    number: Count
    writer: Annotated[bytes, Meta(max_length=128)]


class Description(msgspec.Struct, frozen=True):
    origin: Origin
    size_bytes: Count
    chunk_bytes: Annotated[int, Meta(ge=CHUNK_BYTES_MIN, le=CHUNK_BYTES_MAX)]
    codec: Annotated[str, Meta(max_length=16)]
    about: dict[str, Annotated[str, Meta(max_length=256)]]
    nvram: Annotated[dict[str, bytes], Meta(max_length=8)]


class Hashes(msgspec.Struct, frozen=True):
    """Hashes by the index of a chunk or leaf. None stands for zeros."""

    by_index: Annotated[dict[Count, Hash | None], Meta(max_length=OFFER_CHUNKS)] = {}


class Channel:
    """A lost connection raises `Unreachable`. An error of the other end is raised by `read`."""

    def __init__(self, connection: socket.socket) -> None:
        self._socket = connection

    def write(self, message: object) -> None:
        data = msgspec.msgpack.encode(message)
        try:
            self._socket.sendall(_FRAMES.encode(data, isinstance(message, Failure)))
        except OSError:
            raise _lost() from None

    def read(self, kind: type[T]) -> T:
        try:
            data, failed = _FRAMES.read(self._socket.recv_into)
            if not failed:
                return msgspec.msgpack.decode(data, type=kind)
            failure = msgspec.msgpack.decode(data, type=Failure)
        except OSError:
            raise _lost() from None
        except (ValueError, RecursionError, msgspec.MsgspecError) as error:
            raise malformed(str(error)) from None
        texts = (plain(text[:ERROR_CHARS_MAX]) for text in (failure.message, failure.hint))
        raise from_wire(failure.kind, *texts)


def slot_name(kind: str, *identity: str) -> str:
    return f"{kind}-{blake2b(msgspec.json.encode(identity), digest_size=10).hexdigest()}{SLOT_SUFFIX}"


def leaf_digests(snapshot: Snapshot) -> Iterator[tuple[int, bytes]]:
    """The index and digest of each leaf with data. Digests do not depend on codecs or providers."""
    for leaf, _ in groupby(first // FANOUT for first, _ in snapshot.tree.runs()):
        refs = snapshot.refs(leaf * FANOUT, FANOUT)
        yield leaf, leaf_digest(ref.hash if ref else None for ref in refs)


def leaf_digest(hashes: Iterable[bytes | None]) -> bytes:
    return digest(b"".join(each or bytes(32) for each in hashes))


def write_leaves(channel: Channel, snapshot: Snapshot) -> None:
    for batch in batches(leaf_digests(snapshot), OFFER_CHUNKS):
        channel.write(Hashes(dict(batch)))
    channel.write(Hashes())


def batches(items: Iterable[T], size: int) -> Iterator[list[T]]:
    remaining = iter(items)
    while batch := [*islice(remaining, max(size, 1))]:
        yield batch


def malformed(why: str) -> LucError:
    text = plain(f"the other site sent a malformed copy: {why}"[:ERROR_CHARS_MAX])
    return Refused(text, hint="run luc image verify and luc doctor in that site")


def _lost() -> Unreachable:
    return Unreachable("the connection to the other site was lost", hint="luc site ls shows its last state")

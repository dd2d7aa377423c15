"""Messages between hosts that share images, as payloads of frames."""

from __future__ import annotations

import msgspec

from lucos.model.ready import ready


@ready
class Read(msgspec.Struct, frozen=True, array_like=True):
    """Asks for a chunk of the image whose tree has this root. Whoever knows its hash may have it.

    The answer is the chunk, or `ELSEWHERE` with a host to ask as its key, "" for none. After a chunk the
    sender says whether it is right, by a frame whose `offset` is 1 if so.
    """

    sender: str
    root: bytes
    index: int
    hash: bytes
    size_bytes: int
    owner: bool
    """The one asked is to fetch it for all, and not to ask others to."""


@ready
class Ask(msgspec.Struct, frozen=True, array_like=True):
    """Says that the sender is interested in an image, and asks which chunks the receiver has."""

    sender: str
    root: bytes
    instance: bytes = b""
    """The receiver's, as far as the sender knows it, and what its stamp was then."""
    stamp: int = 0


@ready
class News(msgspec.Struct, frozen=True, array_like=True):
    """Pages of chunks held that changed since. Stamps restart with a new `instance`."""

    instance: bytes
    stamp: int
    pages: dict[int, bytes]

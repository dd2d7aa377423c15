"""Messages between hosts that share images, as payloads of frames."""

from __future__ import annotations

import msgspec

from lucos.model.ready import ready


@ready
class Read(msgspec.Struct, frozen=True, array_like=True):
    """Requests a chunk of the image with this tree root. Knowing the chunk's hash authorises the read.

    The answer is the chunk, or `ELSEWHERE` with another host to ask as its key ("" for none). The sender
    acknowledges a chunk with a frame whose `offset` is 1 if the hash matches.
    """

    sender: str
    root: bytes
    index: int
    hash: bytes
    size_bytes: int
    owner: bool
    """The receiver must fetch the chunk on behalf of all hosts, without delegating."""


@ready
class Ask(msgspec.Struct, frozen=True, array_like=True):
    """Says that the sender is interested in an image, and asks which chunks the receiver has."""

    sender: str
    root: bytes
    instance: bytes = b""
    """The receiver's last known instance id. `stamp` is its change counter at that time."""
    stamp: int = 0


@ready
class News(msgspec.Struct, frozen=True, array_like=True):
    """The pages of a host's chunk bitmap that changed since the given stamp. Each `instance` counts anew."""

    instance: bytes
    stamp: int
    pages: dict[int, bytes]

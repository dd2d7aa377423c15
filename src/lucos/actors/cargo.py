"""The steps that copy a disk's checkpoints and stopped data to another site; see `sites.cargo`.

Both sites see a disk as numbered pieces. A state that is shorter than `size_bytes` continues with zeros.
"""

from __future__ import annotations

from typing import Annotated

import msgspec
from msgspec import Meta

from lucos.actors.message import Ask, Fallible
from lucos.actors.performed import Performed

PIECE_BYTES = 256 * 1024
HASHES_MAX, PIECES_MAX = 1024, 8
"""In one step."""

_Index = Annotated[int, Meta(ge=0)]
Hashes = Annotated[dict[_Index, Annotated[bytes, Meta(max_length=64)]], Meta(max_length=HASHES_MAX)]
Pieces = Annotated[dict[_Index, Annotated[bytes, Meta(max_length=PIECE_BYTES)]], Meta(max_length=PIECES_MAX)]
NvramFiles = Annotated[dict[str, Annotated[bytes, Meta(max_length=2**19)]], Meta(max_length=4)]
DamagedChunks = Annotated[tuple[int, ...], Meta(max_length=HASHES_MAX)]


class Content(msgspec.Struct, frozen=True):
    """A `seal` of the step's disk, an `image` in the store, or else the disk as it is."""

    seal: str = ""
    image: str = ""


class Describe(msgspec.Struct, frozen=True, tag=True):
    """Answered by the sizes, `nvram`, and the chunks that are marked as `damaged`."""

    content: Content


class Hash(msgspec.Struct, frozen=True, tag=True):
    """Answered by the next hashes from `first` on. They may omit pieces that equal the seal `since`."""

    content: Content
    size_bytes: int
    first: int
    since: str = ""


class Read(msgspec.Struct, frozen=True, tag=True):
    content: Content
    size_bytes: int
    indices: tuple[int, ...]


class Begin(msgspec.Struct, frozen=True, tag=True):
    """From now on the disk refuses steps with another `token` as `Stale`, so no delayed write lands."""

    token: str


class Fill(msgspec.Struct, frozen=True, tag=True):
    """Write the `pieces` that match their hashes, flush, and read back. Answered by the unmet `hashes`."""

    token: str
    hashes: Hashes
    pieces: Pieces = {}


class Finish(msgspec.Struct, frozen=True, tag=True):
    """Give the disk these UEFI variables and TPM state, and the `seal` if any, whose image must exist."""

    token: str
    nvram: NvramFiles
    seal: str = ""
    damaged: DamagedChunks = ()


Step = Describe | Hash | Read | Begin | Fill | Finish


class CargoResult(Fallible, frozen=True):
    hashes: dict[int, bytes] = {}
    pieces: dict[int, bytes] = {}
    size_bytes: int = 0
    chunk_bytes: int = 0
    nvram: dict[str, bytes] = {}
    damaged: DamagedChunks = ()


class CargoStep(Ask[CargoResult], frozen=True):
    """Other hosts ask the volume manager."""

    disk: str
    step: Step


class Cargo(msgspec.Struct, frozen=True):
    """Marks the copy of the volume `source` in the site `peer`. Only the transfer `key` may write to it.

    `current`: the volume's VM can continue on this copy.
    """

    ve: str
    peer: str
    source: str
    size_bytes: int
    current: bool
    key: str

    @property
    def content(self) -> tuple[str, int]:
        return self.source, self.size_bytes


class CreateCargoDisk(Ask[Performed], frozen=True):
    """Create an `ended` disk in the trash, based on `origin` if that fits, and else empty.

    Other hosts ask the volume manager, which names the `disk` and its `image`.
    """

    volume: str
    cargo: Cargo
    chunk_bytes: int
    origin: str
    pool: str
    disk: str = ""
    image: str = ""

"""Transfers a guest's disk between hosts. The destination asks, and the source answers."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Generator, Iterator, Mapping
from contextlib import closing, contextmanager
from itertools import islice
from threading import Lock
from typing import Annotated, Protocol, TypeVar

import msgspec

from lucos.common.errors import LucError, Refused, Unreachable
from lucos.disks.guest.folders import Label
from lucos.disks.mirrors.handover import LISTED_MAX, Handover
from lucos.disks.mirrors.seal_transfer import ChunkLayers, SealOffer
from lucos.disks.pools.shared import Location
from lucos.disks.replicas.choice import Policy
from lucos.disks.replicas.protocol import Fallback, Probe, Promotion, id_of, number_of
from lucos.disks.replicas.state import State
from lucos.images.blobs import Version
from lucos.images.stores.base import StoreAway, StoreFailed
from lucos.images.stores.chunk_server import Handler, handler
from lucos.images.stores.requests import DISK_NAME
from lucos.images.stores.wire import Dialler, Frame, Op
from lucos.model.ready import ready

WINDOW_BYTES = 8 << 20
"""Bytes requested in advance on each connection that copies a disk."""
_BRIEF = 1
"""As the offset of `DISK_FREEZE`: this host can read a `Handover.bitmap`."""

T = TypeVar("T")
_Address = Annotated[str, msgspec.Meta(pattern=r"^[0-9A-Za-z.:%\[\]_-]+:[0-9]{1,5}(?!\n)$", max_length=255)]
_FileName = Annotated[str, msgspec.Meta(pattern=r"^([0-9A-Za-z][^/\x00-\x1f]*)?(?!\n)$", max_length=255)]


@ready
class Expected(msgspec.Struct, frozen=True):
    """A disk of `size_bytes` is to come from the host whose disk service is at `source` (host:port).

    `seed` comes with it: the disk that the guest's cloud-init reads. `base` is the version it is based on.
    `meeting` names the socket at which QEMU will wait for the guest's memory. A replicated disk has an
    `owner`: see `DiskRecord.owner`. `nvram` comes ahead, so libvirt makes no new TPM or UEFI variables.
    `replica` is the one that was copied to the new host, and
    `used` are chunks of the base that the guest has used lately.
    """

    source: _Address
    size_bytes: Annotated[int, msgspec.Meta(gt=0, lt=2**56)]
    seed: bytes = b""
    base: Version | None = None
    meeting: _FileName = ""
    owner: Annotated[str, msgspec.Meta(max_length=1024)] = ""
    nvram: dict[str, bytes] = {}
    label: Label | None = None
    policy: Policy = Policy()
    replica: Annotated[str, msgspec.Meta(pattern=r"^([0-9a-f]{16})?\Z")] = ""
    used: Annotated[list[int], msgspec.Meta(max_length=LISTED_MAX)] = []


@ready
class Frozen(msgspec.Struct, frozen=True):
    """The state of a disk that its source host has frozen at `epoch`.

    `base` is its base version, and `own` says whether it has its own blob. `begun` names its VM if the store
    has not recorded this generation yet. `in_step`: the handover lists only the chunks that the destination's
    replica lacks. `replicas` are the other complete replicas. `node` is the source host, which can keep its
    copy as a replica. `seals` are those that it keeps, unless the release lists them.
    """

    handover: Handover
    epoch: int
    base: Version | None = None
    own: bool = True
    begun: str = ""
    in_step: bool = False
    replicas: State = State()
    node: str = ""
    seals: frozenset[str] = frozenset()
    shared: Location | None = None
    """For a stopped disk in a shared pool. Its new name is the proof."""
    stale_replicas: tuple[str, ...] = ()
    """The hosts of its asynchronous replicas."""
    offer: SealOffer | None = None


class DiskSource(Protocol):
    """The requests that take a disk from a host. Methods raise `LucError`."""

    def read(self, disk: str, offset: int, size_bytes: int) -> bytes: ...
    def read_layers(self, disk: str, chunk: int) -> ChunkLayers | None: ...
    def read_bitmaps(self, disk: str) -> dict[str, bytes]: ...
    def freeze(self, disk: str, brief: bool, replica: str) -> Frozen: ...
    def lend(self, disk: str, replica: str) -> None: ...
    def release(self, disk: str, replica: str, seals: frozenset[str]) -> None: ...
    def rename(self, former: str, disk: str, label: Label) -> dict[str, bytes]: ...
    def thaw(self, disk: str) -> None: ...


class DiskDestination(Protocol):
    """The requests that bring a disk to a host. Methods raise `LucError`."""

    def expect(self, disk: str, expected: Expected) -> None: ...
    def cancel(self, disk: str, meeting: str) -> None: ...
    def probe(self, replica: str, probe: Probe) -> Fallback | None: ...
    def promote(self, replica: str, promotion: Promotion) -> None: ...


class Hosts:
    """The connections to other hosts' disk services."""

    def __init__(self, dial: Callable[[str], Dialler]) -> None:
        self._dial = dial
        self._diallers: dict[str, Dialler] = {}
        self._lock = Lock()

    def reach(self, address: str) -> Dialler:
        """The dialler for the disk service at `address` (host:port)."""
        with self._lock:
            if address not in self._diallers:
                self._diallers[address] = self._dial(address)
            return self._diallers[address]

    def close(self) -> None:
        for dialler in self._diallers.values():
            dialler.close()


class RemoteDisk:
    """A disk on another host; also the `Source` of a mirror that takes it over."""

    def __init__(self, dialler: Dialler, disk: str, chunk_bytes: int = 0) -> None:
        self._dialler = self._recorded = dialler
        self.locate: Callable[[], Dialler] = lambda: dialler
        """Finds the host at its current address. Failures alternate between that and the recorded address."""
        self._disk = disk
        self._chunk_bytes = chunk_bytes
        self.keep_as = ""
        """The replica id under which the source keeps its copy after release; "" deletes the copy."""
        self.seals: Callable[[], frozenset[str]] = frozenset
        """The seals that came with the disk. A source that has others keeps its copy."""

    def expect(self, expected: Expected) -> None:
        """Announce the disk to the destination host. Raises `Unreachable` during an outage."""
        try:
            self._ask(Op.DISK_EXPECT, payload=msgspec.json.encode(expected))
        except StoreFailed as error:
            if isinstance(error.__cause__, TimeoutError):
                raise Unreachable(error.message) from error
            raise

    def cancel(self, meeting: str) -> None:
        """Cancel the migration attempt identified by `meeting`."""
        self._ask(Op.DISK_CANCEL, payload=meeting.encode())

    def read(self, offset: int, size_bytes: int) -> bytes:
        return bytes(self._ask(Op.DISK_READ, offset, size_bytes))

    def rename(self, disk: str, label: Label) -> dict[str, bytes]:
        """Give an ended disk another name. Returns its UEFI variables and TPM."""
        with _answering(), closing(self._dialler.connect()) as connection:
            connection.set_timeout(None)  # it is flushed first
            connection.send(Op.DISK_RENAME, self._disk, payload=msgspec.msgpack.encode((disk, label)))
            try:
                return msgspec.msgpack.decode(connection.answer(), type=dict[str, bytes])
            except StoreFailed as error:
                raise Refused(error.message, hint=error.hint) from None

    def freeze(self, replica: str = "") -> Frozen:
        try:
            frozen = msgspec.json.decode(self._ask(Op.DISK_FREEZE, _BRIEF, number_of(replica)), type=Frozen)
        except msgspec.MsgspecError as error:
            raise StoreFailed(f"the other host sent an invalid handover: {error}") from None
        self._chunk_bytes = frozen.handover.chunk_bytes
        return frozen

    def lend(self, replica: str) -> None:
        """Ask for the files of the frozen disk, for a diskless replica; see `pools.loan`."""
        with _answering(), closing(self._dialler.connect()) as connection:
            connection.set_timeout(None)  # it is closed first
            connection.send(Op.DISK_LEND, self._disk, 0, number_of(replica))
            connection.answer()

    def read_chunk(self, index: int, into: memoryview) -> int:
        assert self._chunk_bytes, "known from `freeze`, or from the mirror's state"
        try:
            data = self._ask(Op.DISK_READ, index * self._chunk_bytes, len(into))
        except LucError as error:
            raise type(error)(
                f"a part of the disk is still on its former host: {error.message}",
                hint=error.hint or "bring that host back; luc doctor --all checks all hosts",
            ) from error
        if len(data) > len(into):
            raise StoreFailed("the other host sent more of a disk than it was asked for")
        into[: len(data)] = data
        return len(data)

    def read_chunks(self, wanted: Iterator[tuple[int, int]], into: memoryview) -> Generator[int]:
        asked: deque[tuple[int, int]] = deque()
        window = max(
            1, min(WINDOW_BYTES // self._chunk_bytes, 64)
        )  # the requests must fit the socket's buffer
        with self._dialling():
            connection = self._dialler.connect()
        with closing(connection):
            while True:
                with _answering():
                    for index, size_bytes in islice(wanted, window - len(asked)):
                        connection.send(Op.DISK_READ, self._disk, index * self._chunk_bytes, size_bytes)
                        asked.append((index, size_bytes))
                    if not asked:
                        return
                    index, size_bytes = asked.popleft()
                    if connection.begin_answer() != size_bytes:
                        raise StoreFailed("the other host sent something else than it was asked for")
                    connection.read_into(into[:size_bytes])
                yield index

    def read_layers(self, chunk: int) -> ChunkLayers | None:
        answer = self._ask(Op.DISK_LAYERS, chunk)
        return _decoded(answer, ChunkLayers) if answer else None

    def read_bitmaps(self) -> dict[str, bytes]:
        return _decoded(self._ask(Op.DISK_BITMAPS), dict[str, bytes])

    def thaw(self) -> None:
        """This host has failed to take the ended disk over, and will not try again under that name."""
        self._ask(Op.DISK_THAW)

    def release(self) -> None:
        seals = msgspec.json.encode(self.seals())
        self._ask(Op.DISK_RELEASE, 0, number_of(self.keep_as), seals)

    @contextmanager
    def _dialling(self) -> Iterator[None]:
        tried = self._dialler
        with _answering():
            try:
                yield
            except OSError:
                self._dialler = self.locate() if tried is self._recorded else self._recorded
                raise

    def _ask(self, op: Op, offset: int = 0, size_bytes: int = 0, payload: bytes = b"") -> bytearray:
        with self._dialling(), self._dialler.connection() as connection:
            connection.send(op, self._disk, offset, size_bytes, payload)
            return connection.answer()


def _decoded(answer: bytearray, kind: type[T]) -> T:
    try:
        return msgspec.msgpack.decode(answer, type=kind)
    except msgspec.MsgspecError as error:
        raise StoreFailed(f"the other host sent invalid layers: {error}") from None


@contextmanager
def _answering() -> Iterator[None]:
    try:
        yield
    except OSError as error:
        why = error.strerror or error
        raise StoreAway(f"the disk service of the other host does not answer: {why}") from error


def disk_handlers(source: DiskSource, destination: DiskDestination) -> Mapping[int, Handler]:
    def expect(frame: Frame, payload: bytearray) -> None:
        destination.expect(frame.key, msgspec.json.decode(payload, type=Expected))

    def freeze(frame: Frame, _: bytearray) -> bytes:
        return msgspec.json.encode(source.freeze(frame.key, frame.offset == _BRIEF, id_of(frame.size_bytes)))

    def read_layers(frame: Frame, _: bytearray) -> bytes:
        found = source.read_layers(frame.key, frame.offset)
        return b"" if found is None else msgspec.msgpack.encode(found)

    def release(frame: Frame, payload: bytearray) -> None:
        seals = msgspec.json.decode(payload or b"[]", type=frozenset[str])
        source.release(frame.key, id_of(frame.size_bytes), seals)

    def rename(frame: Frame, payload: bytearray) -> bytes:
        disk, label = msgspec.msgpack.decode(payload, type=tuple[str, Label])
        return msgspec.msgpack.encode(source.rename(frame.key, _checked(disk), label))

    def probe(frame: Frame, payload: bytearray) -> bytes:
        asked = msgspec.msgpack.decode(payload, type=Probe)
        _checked(asked.disk or "none")
        found = destination.probe(frame.key, asked)
        return msgspec.msgpack.encode(found) if found else b""

    def promote(frame: Frame, payload: bytearray) -> None:
        promotion = msgspec.msgpack.decode(payload, type=Promotion)
        _checked(promotion.disk)
        destination.promote(frame.key, promotion)

    return {
        Op.DISK_EXPECT: handler(expect),
        Op.DISK_CANCEL: handler(lambda frame, meeting: destination.cancel(frame.key, meeting.decode())),
        Op.DISK_READ: handler(lambda frame, _: source.read(frame.key, frame.offset, frame.size_bytes)),
        Op.DISK_LAYERS: handler(read_layers),
        Op.DISK_BITMAPS: handler(lambda frame, _: msgspec.msgpack.encode(source.read_bitmaps(frame.key))),
        Op.DISK_FREEZE: handler(freeze),
        Op.DISK_LEND: handler(lambda frame, _: source.lend(frame.key, id_of(frame.size_bytes))),
        Op.DISK_RELEASE: handler(release),
        Op.DISK_THAW: handler(lambda frame, _: source.thaw(frame.key)),
        Op.DISK_RENAME: handler(rename),
        Op.REPLICA_PROBE: handler(probe),
        Op.REPLICA_PROMOTE: handler(promote),
    }


def _checked(disk: str) -> str:
    if not DISK_NAME.fullmatch(disk):
        raise Refused(f"{disk[:200]!r} is not the name of a disk")
    return disk

"""Messages between actors and the codec that carries them between hosts.

A frame is msgpack `[WIRE_VERSION, to, sender, message]`; `to` and `sender` are addresses `node/actor`.
Every message type is a frozen struct tagged with its class name, so one decoder knows them all and
hostile bytes can only ever become a known message or a `WireError`.
"""

from __future__ import annotations

import sys
from functools import lru_cache
from typing import Any, ForwardRef, Generic, Self, TypeVar, Union, get_args

import msgspec

from lucos.common.errors import ErrorKind, LucError, from_wire

WIRE_VERSION = 1
FRAME_BYTES_MAX = 4 * 1024 * 1024


_types: dict[str, type[Message]] = {}


class Message(msgspec.Struct, frozen=True, tag=True):
    """Base of all messages. They are immutable, so the simulated world passes them by reference."""

    def __init_subclass__(cls, **_: Any) -> None:
        super().__init_subclass__()
        known = _types.setdefault(cls.__name__, cls)
        # msgspec creates a class twice to add slots. A class of another module would take its frames.
        if known.__module__ != cls.__module__:
            raise TypeError(f"{cls.__module__} and {known.__module__} both call a message {cls.__name__}")
        _types[cls.__name__] = cls


class Reminder(Message, frozen=True):
    """A message that an actor sends to itself. The decoder omits it, so no other host can send one."""

    def __init_subclass__(cls, **_: Any) -> None:
        pass


class Answer(Message, frozen=True):
    """The reply to the `Ask` with the same `call_id`."""

    call_id: int

    @classmethod
    def of_error(cls, _call_id: int, error: LucError, /) -> Self:
        """The reply that reports `error`. Raises `error` if this class has no field for it."""
        raise error

    def as_error(self) -> LucError | None:
        """The error with which the request has failed, if any."""
        return None


class Fallible(Answer, frozen=True, kw_only=True):
    """The reply to a request that may fail. The other fields of a subclass need defaults."""

    error: str = ""
    kind: ErrorKind = ErrorKind.NONE
    hint: str = ""

    @classmethod
    def of_error(cls, call_id: int, error: LucError) -> Self:
        return cls(call_id, error=error.message, kind=error.kind, hint=error.hint)

    def as_error(self) -> LucError | None:
        return from_wire(self.kind, self.error, self.hint) if self.error or self.kind else None


R_co = TypeVar("R_co", bound=Answer, covariant=True)


class Ask(Message, Generic[R_co], frozen=True):
    """A request. The parameter is the class of its reply, in quotes if the module defines it later."""

    call_id: int

    @classmethod
    def reply_type(cls) -> type[R_co]:
        (reply,) = get_args(cls.__orig_bases__[-1])  # type: ignore[attr-defined]
        if isinstance(reply, ForwardRef):
            reply = getattr(sys.modules[cls.__module__], reply.__forward_arg__)
        return reply  # type: ignore[no-any-return]

    def error_reply(self, error: LucError) -> Answer:
        return self.reply_type().of_error(self.call_id, error)


for _base in (Reminder, Answer, Fallible, Ask):
    del _types[_base.__name__]


M = TypeVar("M", bound=Message)


class Stamp(msgspec.Struct, frozen=True, array_like=True):
    """Identifies a datagram: the `number`th of its sender's `session`, sent at `time_s` by its clock.

    Each start of an agent begins a session with a greater number.
    """

    session: int
    number: int
    time_s: int


class Datagram(Message, frozen=True, kw_only=True, omit_defaults=True):
    """A small membership message, sent over UDP. It may be lost, duplicated or reordered.

    No other type is accepted over UDP, because anyone with the gossip key can send datagrams. The `stamp`
    exists only on the wire: actors neither set nor see it.
    """

    stamp: Stamp | None = None


class WireError(ValueError):
    """Bytes from a peer that are not a frame of our version."""


def address(node: str, actor: str) -> str:
    return f"{node}/{actor}"


def node_of(where: str) -> str:
    return where.partition("/")[0]


def actor_of(where: str) -> str:
    return where.partition("/")[2]


@lru_cache(maxsize=4)
def _decoder(kind: type[Message], count: int) -> msgspec.msgpack.Decoder[Any]:
    # Types imported after the first use change `count` and so make a new decoder.
    assert count == len(_types)
    known = tuple(_types[name] for name in sorted(_types) if issubclass(_types[name], kind))
    any_message: Any = Union[known]  # noqa: UP007
    return msgspec.msgpack.Decoder(tuple[int, str, str, any_message])


_encoder = msgspec.msgpack.Encoder()


def encode_frame(to: str, sender: str, message: Message) -> bytes:
    return _encoder.encode((WIRE_VERSION, to, sender, message))


def decode_frame(frame: bytes) -> tuple[str, str, Message]:
    """(to, sender, message) of a frame; raises `WireError`."""
    return _decode(frame, Message)


def decode_datagram(frame: bytes) -> tuple[str, str, Datagram]:
    """As `decode_frame`, for what came by datagram: any other message is a `WireError`."""
    return _decode(frame, Datagram)


def _decode(frame: bytes, kind: type[M]) -> tuple[str, str, M]:
    if len(frame) > FRAME_BYTES_MAX:
        raise WireError(f"frame of {len(frame)} bytes, at most {FRAME_BYTES_MAX}")
    try:
        version, to, sender, message = _decoder(kind, len(_types)).decode(frame)
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
        raise WireError(str(error)) from None
    if version != WIRE_VERSION:
        raise WireError(f"wire version {version}, this agent speaks {WIRE_VERSION}")
    return to, sender, message

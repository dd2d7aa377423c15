"""What other hosts can send, damaged in every way: our parsers refuse it in their own words, and go on."""

from __future__ import annotations

import logging
from random import Random

import msgspec
from anything import any_of
from seeded import damaged, seeded

import lucos.agent.daemon  # noqa: F401  defines every type of message
from lucos.actors import Datagram, Message, WireError, decode_frame, encode_frame
from lucos.actors.message import _types, decode_datagram
from lucos.actors.real import SealedDatagrams
from lucos.actors.real.datagrams import Keyring
from lucos.common.errors import InputError
from lucos.model import from_json, to_json
from lucos.model.wire import _TYPES

KEY = b"k" * 32
RING = Keyring([KEY])
NEWS = [kind for kind in _types.values() if issubclass(kind, Datagram) and kind is not Datagram]
MESSAGES = [_types[name] for name in sorted(_types) if _types[name].__module__.startswith("lucos.")]


def a_frame(random: Random, kinds: list[type[Message]]) -> bytes:
    message = any_of(random, random.choice(kinds))
    return damaged(random, encode_frame("h1/membership", random.choice(("h2/x", "h1/x", "", "/")), message))


@seeded
def test_a_frame_is_a_message_or_refused(random: Random) -> None:
    frame = a_frame(random, MESSAGES)
    for decode in (decode_frame, decode_datagram):
        try:
            to, sender, message = decode(frame)
        except WireError:
            continue
        assert isinstance(to, str)
        assert isinstance(sender, str)
        assert isinstance(message, Datagram if decode is decode_datagram else Message)


@seeded
def test_a_datagram_is_news_or_dropped(random: Random) -> None:
    got: list[Message] = []
    end = SealedDatagrams("h1", [KEY], lambda _: None, logging.getLogger("lucos.test"))
    end._on_message = lambda _to, _sender, message: got.append(message)
    for _ in range(5):
        frame = a_frame(random, NEWS if random.random() < 0.8 else MESSAGES)
        sealed = RING.seal(frame)
        end.datagram_received(sealed if random.random() < 0.8 else damaged(random, sealed), ("10.0.0.9", 1))
    assert all(isinstance(message, Datagram) for message in got)


@seeded
def test_a_record_is_read_or_refused(random: Random) -> None:
    kind = _TYPES[random.choice(sorted(_TYPES))]
    try:
        document = to_json(any_of(random, kind))
    except msgspec.MsgspecError:
        return
    try:
        found = from_json(damaged(random, document), kind)
    except InputError:
        return
    assert isinstance(found, kind)

"""The gossip key alone permits no commands, replays or stale datagrams."""

from __future__ import annotations

import asyncio
import socket
import time
from pathlib import Path

import msgspec
import pytest
from real_nodes import KEY, LOCALHOST, NumberedDatagram, RealNode, secrets_of

from lucos.actors import Datagram, Message, Reminder, WireError, decode_frame, encode_frame
from lucos.actors.message import Stamp, decode_datagram
from lucos.actors.ports import HYPERVISOR, Perform
from lucos.actors.real.datagrams import Keyring
from lucos.actors.real.stamps import (
    CLOCK_SKEW_MAX_S,
    OLD,
    REPEATED,
    UNSTAMPED,
    WINDOW,
    ReplayWindows,
    begin_session,
)
from lucos.model import Kill
from support.waiting import holds_within

MAY_COME = {
    "Knock",
    "RingFind",
    "RingFound",
    "SwimAck",
    "SwimGossip",
    "SwimPing",
    "SwimPingRequest",
}
NOW_S = 1_800_000_000.0


def all_below(kind: type[Message]) -> set[type[Message]]:
    return {below for each in kind.__subclasses__() for below in (each, *all_below(each))}


def test_only_news_of_who_is_there_may_come_by_datagram() -> None:
    """Anyone with the gossip key can send these types to any host: add none that makes a host act."""
    ours = {kind.__name__ for kind in all_below(Datagram) if kind.__module__.startswith("lucos.")}
    assert ours == MAY_COME
    frame = encode_frame("b/hypervisor", "a/host", Perform(1, Kill("shop.web1", "b")))
    assert isinstance(decode_frame(frame)[2], Perform)
    with pytest.raises(WireError):
        decode_datagram(frame)


def test_an_actors_own_timers_come_from_no_other_node() -> None:
    """Each would begin another chain of rounds, without end."""
    assert {"Tick", "SwimTick", "Pulse"} < {kind.__name__ for kind in all_below(Reminder)}
    for kind in all_below(Reminder):
        frame = msgspec.msgpack.encode((1, "b/host", "a/host", {"type": kind.__name__}))
        with pytest.raises(WireError, match="Invalid value"):
            decode_frame(frame)


def test_the_key_alone_moves_no_vm_and_what_was_recorded_is_of_no_use(tmp_path: Path) -> None:
    ring = Keyring([KEY])

    async def main() -> None:
        b = RealNode("b", secrets_of(tmp_path / "pki", "b"), tmp_path / "b", resolve=lambda _: None)
        orders: list[Message] = []
        b.runtime.register_port(HYPERVISOR, lambda message, _: orders.append(message))
        await b.start()

        def packet(to: str, sender: str, message: Message) -> bytes:
            return ring.seal(encode_frame(to, sender, message))

        order = Perform(1, Kill("shop.web1", "b"))
        recorded = packet("b/inbox", "a/mouth", NumberedDatagram(1, stamp=Stamp(1, 1, int(time.time()))))
        new = packet("b/inbox", "c/mouth", NumberedDatagram(2, stamp=Stamp(1, 1, int(time.time()))))
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as stranger:
            for sent in (
                packet("b/hypervisor", "a/host", order),
                packet("@/hypervisor", "b/host", order),
                packet("b/inbox", "b/inbox", NumberedDatagram(0)),  # in its own name
                recorded,
                recorded,
                packet("b/inbox", "c/mouth", NumberedDatagram(3)),
                new,
            ):
                stranger.sendto(sent, (LOCALHOST, b.datagram_port))
        try:
            assert await holds_within(lambda: ("c/mouth", NumberedDatagram(2)) in b.got)
            assert orders == []
            assert [sender for sender, _ in b.got] == ["a/mouth", "c/mouth"]
            assert b.datagrams.dropped == {"not ours": 2, "false name": 1, REPEATED: 1, UNSTAMPED: 1}
        finally:
            await b.close()

    asyncio.run(main())


def test_a_datagram_counts_once_however_others_overtake_it() -> None:
    heard = ReplayWindows()
    order = [5, 3, 4, 6 + WINDOW // 2, 6, 7]
    assert [heard.objection("a", Stamp(1, n, int(NOW_S)), 0.0, NOW_S) for n in order] == [""] * len(order)
    assert {heard.objection("a", Stamp(1, n, int(NOW_S)), 0.0, NOW_S) for n in order} == {REPEATED}
    assert heard.objection("a", Stamp(1, 2**63, int(NOW_S)), 0.0, NOW_S) == ""
    assert heard.objection("a", Stamp(1, 8, int(NOW_S)), 0.0, NOW_S) == OLD


def test_a_host_whose_clock_was_set_back_is_heard_again_and_its_past_is_not(tmp_path: Path) -> None:
    heard, record = ReplayWindows(), tmp_path / "session"
    first = begin_session(record, NOW_S)
    assert heard.objection("a", Stamp(first, 900, int(NOW_S)), 0.0, NOW_S) == ""
    second = begin_session(record, NOW_S - 1e6)
    assert heard.objection("a", Stamp(second, 1, int(NOW_S - 1e6)), 1.0, NOW_S) == ""
    assert heard.objection("a", Stamp(first, 901, int(NOW_S)), 2.0, NOW_S) == OLD
    # Another host has not heard it before, and has only the clock to go by.
    assert (
        ReplayWindows().objection("a", Stamp(first, 901, int(NOW_S)), 0.0, NOW_S + CLOCK_SKEW_MAX_S + 1.0)
        == OLD
    )

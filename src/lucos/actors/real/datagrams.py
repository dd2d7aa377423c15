"""Membership's datagrams: UDP packets encrypted (sealed) with the cluster's keyring.

A packet is `2 (1 byte) | key id (4) | salt (12) | number (8) | AES-GCM of the frame`; everything before the
number is associated data. Each sender derives its own key from a ring key and its salt, and takes a new salt
before that key has sealed more than is safe. The first ring key encrypts and all decrypt, so keys can be
replaced one host at a time.

A host of 0.4.0 sends `1 | key id | nonce (12) | AES-GCM` with the ring key itself, until it has an answer.

Anyone with a key can send in any host's name, so only `Datagram`s are accepted: they report membership and
command nothing. Stamps expose repeated and old datagrams.

A packet `3 | anything` is plain text, for hosts that share no key any more. No actor gets it.
"""

from __future__ import annotations

import asyncio
import hashlib
import os
import time
from collections import Counter
from collections.abc import Callable, Sequence
from logging import Logger
from pathlib import Path
from typing import Any

import msgspec
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from lucos.actors.message import Datagram, Message, Stamp, WireError, decode_datagram, encode_frame, node_of
from lucos.actors.real.limits import PeerStatistics
from lucos.actors.real.stamps import OLD, ReplayWindows, begin_session
from lucos.common.errors import InputError, Refused
from lucos.common.recent import put_recent

PAYLOAD_BYTES_MAX = 1200
"""Without the stamp, which takes up to 26 bytes."""
COMPLAINTS_MAX = 100
SEALED_MAX = 2**32
"""Packets that a sender seals with one salt."""
SALTS_MAX = 4096
"""How many salts of other senders are cached with their derived keys."""
_SHARED, _OWN = b"\x01", b"\x02"
"""The version bytes of the two packet formats."""
_PLAIN = b"\x03"
_KEY_ID_BYTES = 4
_NONCE_BYTES = 12
_NUMBER_BYTES = 8
_HEADER_BYTES = 1 + _KEY_ID_BYTES

OnMessage = Callable[[str, str, Message], None]
ResolveDatagram = Callable[[str], tuple[str, int] | None]


class Keyring:
    """AES keys of 16, 24 or 32 bytes. The first one encrypts, and all decrypt."""

    def __init__(self, keys: Sequence[bytes]) -> None:
        self._keys = {hashlib.blake2s(key, digest_size=_KEY_ID_BYTES).digest(): key for key in keys}
        try:
            self._shared = {key_id: AESGCM(key) for key_id, key in self._keys.items()}
        except ValueError as error:
            raise InputError(f"keyring: {error}", hint="luc cluster create writes a good one") from None
        if not self._keys:
            raise InputError("the keyring holds no key", hint="luc cluster create writes one")
        self._sealing = next(iter(self._keys))
        self._others: dict[bytes, AESGCM] = {}
        self._renew()

    def seal(self, payload: bytes) -> bytes:
        """Encrypt with this sender's own derived key."""
        if self._sealed == SEALED_MAX:
            self._renew()
        number = self._sealed.to_bytes(_NUMBER_BYTES, "big")
        self._sealed += 1
        return self._header + number + self._own.encrypt(_nonce(number), payload, self._header)

    def open(self, packet: bytes) -> bytes:
        """The payload; raises `WireError` if no key of ours sealed it."""
        try:
            if packet[:1] == _OWN:
                return self._open_own(packet)
            if packet[:1] == _SHARED:
                header, sealed = packet[:_HEADER_BYTES], packet[_HEADER_BYTES:]
                return self._shared[header[1:]].decrypt(sealed[:_NONCE_BYTES], sealed[_NONCE_BYTES:], header)
        except (InvalidTag, ValueError, KeyError):
            pass
        raise WireError("not sealed by a key of the ring")

    def _open_own(self, packet: bytes) -> bytes:
        header, sealed = packet[: _HEADER_BYTES + _NONCE_BYTES], packet[_HEADER_BYTES + _NONCE_BYTES :]
        cipher = self._others.get(header) or self._made_for(header)
        payload = cipher.decrypt(_nonce(sealed[:_NUMBER_BYTES]), sealed[_NUMBER_BYTES:], header)
        if header not in self._others:  # cache only after the packet has proved authentic
            put_recent(self._others, header, cipher, SALTS_MAX)
        return payload

    def _renew(self) -> None:
        self._header = _OWN + self._sealing + os.urandom(_NONCE_BYTES)
        self._own = self._made_for(self._header)
        self._sealed = 0

    def _made_for(self, header: bytes) -> AESGCM:
        """Derive the cipher for a header. Raises `KeyError` for a key that is not in the ring."""
        return AESGCM(hashlib.blake2s(header, key=self._keys[header[1:_HEADER_BYTES]]).digest())


def _nonce(number: bytes) -> bytes:
    return number.rjust(_NONCE_BYTES, b"\0")


class SealedDatagrams(asyncio.DatagramProtocol):
    """The UDP end of `node`. `resolve(node)` gives a peer's `(ip, port)`.

    An address `@IP:PORT/actor` reaches whoever listens there, so a host can find its first peers without
    their names. `dropped` counts unsent and refused datagrams by reason. The file `session` makes peers
    accept this host's datagrams as new even after its clock was set back. `on_plain(content, (ip, port))`
    gets what anybody has sent by `send_plain`.
    """

    def __init__(
        self,
        node: str,
        keys: Sequence[bytes],
        resolve: ResolveDatagram,
        log: Logger,
        session: Path | None = None,
    ) -> None:
        self.node = node
        self.statistics = PeerStatistics()
        self.on_plain: Callable[[bytes, tuple[str, int]], None] = lambda *_: None
        self._keyring = Keyring(keys)
        self._resolve = resolve
        self._log = log
        self._on_message: OnMessage | None = None
        self._transport: asyncio.DatagramTransport | None = None
        self._paused = False
        self._session = begin_session(session, time.time())
        self._number = 0
        self.heard = ReplayWindows()
        self._complained: set[str] = set()

    @property
    def dropped(self) -> Counter[str]:
        return self.statistics.dropped

    async def start(self, ip: str, port: int, on_message: OnMessage) -> int:
        """Listen and return the port (a free one for 0). Raises `Refused` if it cannot be bound."""
        self._on_message = on_message
        loop = asyncio.get_running_loop()
        try:
            self._transport, _ = await loop.create_datagram_endpoint(lambda: self, local_addr=(ip, port))
        except OSError as error:
            raise Refused(
                f"cannot listen on {ip}:{port} for membership: {error.strerror or error}",
                hint="another agent may run here; see agent.listen and agent.membership_port",
            ) from None
        bound: int = self._transport.get_extra_info("sockname")[1]
        return bound

    def close(self) -> None:
        if self._transport is not None:
            self._transport.abort()
            self._transport = None

    def send(self, to: str, sender: str, message: Message) -> None:
        assert isinstance(message, Datagram)
        payload = encode_frame(to, sender, message)
        where = self._where(node_of(to))
        if self._transport is None:
            self.dropped["closed"] += 1
        elif where is None:
            self.dropped["unknown peer"] += 1
        elif len(payload) > PAYLOAD_BYTES_MAX:
            self.dropped["too large"] += 1
        elif self._paused:
            self.dropped["send buffer full"] += 1
        else:
            self._number += 1
            stamp = Stamp(self._session, self._number, int(time.time()))
            payload = encode_frame(to, sender, msgspec.structs.replace(message, stamp=stamp))
            self.statistics.sent(len(payload))
            self._transport.sendto(self._keyring.seal(payload), where)

    def send_plain(self, content: bytes, where: tuple[str, int]) -> None:
        if self._transport is not None and not self._paused:
            self._transport.sendto(_PLAIN + content, where)

    def renew(self, keys: Sequence[bytes]) -> None:
        self._keyring = Keyring(keys)

    def _where(self, node: str) -> tuple[str, int] | None:
        if not node.startswith("@"):
            return self._resolve(node)
        ip, _, port = node[1:].rpartition(":")
        return (ip, int(port)) if ip and port.isdecimal() else None

    def datagram_received(self, data: bytes, addr: tuple[str | Any, int]) -> None:
        if data[:1] == _PLAIN:
            self.dropped["not ours"] += 1
            self.on_plain(data[1:], addr[:2])
            return
        try:
            payload = self._keyring.open(data)
            to, sender, message = decode_datagram(payload)
        except WireError as error:
            self.dropped["not ours"] += 1
            self._log.debug("datagram from %s refused: %s", addr, error)
            return
        if node_of(to) != self.node and not to.startswith("@"):
            self.dropped["for another node"] += 1
        elif node_of(sender) == self.node:
            self.dropped["false name"] += 1
        elif objection := self.heard.objection(node_of(sender), message.stamp, time.monotonic(), time.time()):
            self._refuse(node_of(sender), objection)
        elif self._on_message is not None:
            self.statistics.received(len(payload))
            self._on_message(to, sender, msgspec.structs.replace(message, stamp=None))

    def _refuse(self, node: str, objection: str) -> None:
        """Count a refused datagram. Warn once per host if its clock may be the cause."""
        self.dropped[objection] += 1
        if objection == OLD and node not in self._complained and len(self._complained) < COMPLAINTS_MAX:
            self._complained.add(node)
            self._log.warning(
                "datagrams in the name of %s are refused as old ones. If it seems dead although it runs, its "
                "clock is wrong: timedatectl set-ntp true there, then systemctl restart luc-agent",
                node,
            )

    def pause_writing(self) -> None:
        self._paused = True

    def resume_writing(self) -> None:
        self._paused = False

    def error_received(self, exc: Exception) -> None:
        # Ignore ICMP errors such as "port unreachable": membership detects dead peers by their silence.
        self.dropped["network error"] += 1
        self._log.debug("datagram: %s", exc)

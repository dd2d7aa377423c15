"""Times the TCP handshakes that pass this host between a VM and a peer outside. It sends nothing.

A round trip begins when the VM's SYN or SYN-ACK leaves, and ends when the peer's acknowledgement arrives. So
the way between this host and the VM is no part of it. nftables copies the headers of these two packets to
the agent, with the kernel's time. Source: include/uapi/linux/netfilter/nfnetlink_log.h.
"""

from __future__ import annotations

import asyncio
import socket
import struct
from contextlib import suppress
from ipaddress import ip_address

from lucos.hostnet.firewall import netlink

LOG_GROUP = 7410
PER_S = 50
# A SYN is repeated after 1 s, and nobody can tell which of the two a later answer is for.
WAIT_MS = 950
WAITING_MAX = 1024

_PACKET, _CONFIG = 4 << 8, 4 << 8 | 1
_COMMAND, _MODE, _THRESHOLD = 1, 2, 5
_BIND, _COPY_PACKET = 1, 2
_TIMESTAMP, _PAYLOAD, _PREFIX = 3, 9, 10
_HEADERS_BYTES = 64
_SO_TIMESTAMP = 29

# The limit counts before the set, so a flood of SYNs costs the agent no more than usual traffic.
_FAMILY = """  set timed_{ip} {{
    type {address} . inet_service; flags dynamic, timeout; timeout {wait_ms}ms; size {size};
  }}
  chain timing_{ip} {{
    type filter hook forward priority filter + 10
    iifname "luc-*" oifname != "luc-*" meta nfproto {nfproto} tcp flags & syn == syn \
limit rate {per_s}/second burst {per_s} packets \
add @timed_{ip} {{ {ip} daddr . tcp dport }} log prefix "out" group {group}
    oifname "luc-*" {ip} saddr . tcp sport @timed_{ip} tcp flags & (ack | rst) == ack \
delete @timed_{ip} {{ {ip} saddr . tcp sport }} log prefix "in" group {group}
  }}
"""
TIMING_RULES = "".join(
    _FAMILY.format(
        ip=ip,
        nfproto=name,
        address=f"{name}_addr",
        wait_ms=WAIT_MS,
        size=WAITING_MAX,
        per_s=PER_S,
        group=LOG_GROUP,
    )
    for ip, name in (("ip", "ipv4"), ("ip6", "ipv6"))
)

End = tuple[bytes, bytes]
"""An address and a port, as packets have them."""


class Handshakes:
    """Listens to `TIMING_RULES`. Raises `OSError` if it cannot, as when another program has `LOG_GROUP`."""

    def __init__(self) -> None:
        self._left_s: dict[tuple[End, End], float] = {}  # by VM and peer
        self._rtts_s: dict[str, float] = {}
        self._socket = netlink.netfilter_socket()
        try:
            # Older kernels stamp packets only while some socket asks for that.
            self._socket.setsockopt(socket.SOL_SOCKET, _SO_TIMESTAMP, 1)
            settings = {_COMMAND: bytes([_BIND]), _MODE: struct.pack("!IBx", _HEADERS_BYTES, _COPY_PACKET)}
            settings[_THRESHOLD] = struct.pack("!I", 1)  # else the kernel gathers packets for a second
            netlink.ask(self._socket, _CONFIG, netlink.ACK, netlink.packed(settings), group=LOG_GROUP)
            list(netlink.answers(self._socket))
        except OSError:
            self._socket.close()
            raise
        self._socket.setblocking(False)
        asyncio.get_running_loop().add_reader(self._socket, self._read)

    def close(self) -> None:
        asyncio.get_running_loop().remove_reader(self._socket)
        self._socket.close()

    def take(self) -> dict[str, float]:
        """The shortest round trip to each peer since the last call."""
        found, self._rtts_s = self._rtts_s, {}
        return found

    def _read(self) -> None:
        with suppress(OSError):  # after an overflow only some samples are missing
            for kind, body in netlink.messages(self._socket.recv(netlink.RECEIVE_BYTES)):
                if kind == _PACKET:
                    self._logged(netlink.attributes(body))

    def _logged(self, entry: dict[int, bytes]) -> None:
        ends = _ends(entry.get(_PAYLOAD, b""))
        if ends is None or _TIMESTAMP not in entry:
            return
        (source, destination), (seconds, microseconds) = ends, struct.unpack("!QQ", entry[_TIMESTAMP])
        at_s = seconds + microseconds / 1e6
        if entry.get(_PREFIX) == b"out\0":
            self._left_s[source, destination] = at_s
            if len(self._left_s) > WAITING_MAX:
                del self._left_s[next(iter(self._left_s))]
        elif 0 < (rtt_s := at_s - self._left_s.pop((destination, source), 0.0)) <= WAIT_MS / 1000:
            peer = str(ip_address(source[0]))
            if peer in self._rtts_s or len(self._rtts_s) < WAITING_MAX:
                self._rtts_s[peer] = min(rtt_s, self._rtts_s.get(peer, rtt_s))


def _ends(packet: bytes) -> tuple[End, End] | None:
    """The source and destination of a TCP packet."""
    if len(packet) < 40:
        return None
    if packet[0] >> 4 == 4:
        source, destination, tcp = packet[12:16], packet[16:20], packet[4 * (packet[0] & 15) :]
    elif packet[6] == socket.IPPROTO_TCP:
        source, destination, tcp = packet[8:24], packet[24:40], packet[40:]
    else:
        return None
    return (source, tcp[:2]), (destination, tcp[2:4])

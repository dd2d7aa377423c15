"""Anti-spoofing rules, tested with real frames between the test's own namespaces."""

from __future__ import annotations

import os

import pytest
from namespaces import run_apart


@pytest.mark.skipif(os.geteuid() != 0, reason="makes network namespaces")
def test_a_guest_takes_nobodys_place() -> None:
    run_apart(__file__)


if __name__ == "__main__":
    import asyncio
    import subprocess
    import tempfile
    from contextlib import ExitStack
    from pathlib import Path

    from namespaces import ip, machine, python, reaches

    from lucos.actors import Message
    from lucos.actors.links import Arrange, Arranged, FindLeases, LanGuest, Leases, Segment
    from lucos.hostnet.links import LinuxLinks
    from lucos.hostnet.taps import lan_tap, link_local, ve_tap
    from lucos.model import lan_mac, mac_at, mac_of

    # Says to all: the first address is at the MAC address of this machine.
    CLAIM = """
import socket, sys
claimed = socket.inet_aton(sys.argv[1])
with socket.socket(socket.AF_PACKET, socket.SOCK_RAW) as wire:
    wire.bind(("eth0", 0x0806))
    mine = wire.getsockname()[4]
    for kind in (1, 2):
        arp = bytes.fromhex("00010800060400") + bytes([kind]) + mine + claimed + b"\\xff" * 6 + claimed
        wire.send(b"\\xff" * 6 + mine + b"\\x08\\x06" + arp)
"""
    # Answers DHCP that nobody asked for, and advertises itself as a router.
    ROGUE = """
import socket, struct
with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as server:
    server.setsockopt(socket.SOL_SOCKET, socket.SO_BROADCAST, 1)
    server.setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, b"eth0")
    server.bind(("", 67))
    server.sendto(b"take this", ("255.255.255.255", 68))
with socket.socket(socket.AF_INET6, socket.SOCK_RAW, socket.IPPROTO_ICMPV6) as router:
    router.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_MULTICAST_HOPS, 255)
    prefix = bytes([3, 4, 64, 0xC0]) + struct.pack("!III", 9000, 9000, 0) + socket.inet_pton(10, "fd66::")
    advert = struct.pack("!BBHBBHII", 134, 0, 0, 64, 0, 1800, 0, 0) + prefix
    router.sendto(advert, ("ff02::1", 0, 0, socket.if_nametoindex("eth0")))
"""
    # What comes to port 68 until something comes to port 69.
    CLIENT = """
import select, socket
ports = [socket.socket(socket.AF_INET, socket.SOCK_DGRAM) for _ in range(2)]
for port, number in zip(ports, (68, 69)):
    port.bind(("", number))
print("listening", flush=True)
while True:
    ready, _, _ = select.select(ports, [], [])
    for port in ready:
        print(port.recv(100).decode(), flush=True)
"""
    END = """
import socket
with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as last:
    last.setsockopt(socket.SOL_SOCKET, socket.SO_BROADCAST, 1)
    last.setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, b"eth0")
    last.sendto(b"that was all", ("255.255.255.255", 69))
"""

    ECHO = """
import socket
server = socket.socket(type=socket.SOCK_DGRAM)
server.bind(("", 7))
print("listening", flush=True)
server.sendto(*server.recvfrom(9))
"""
    # A refusal comes from the machine itself, so the packet got there.
    KNOCK = """
import socket, sys
protocol, port = sys.argv[1].split("/")
peer = socket.socket(type=socket.SOCK_STREAM if protocol == "tcp" else socket.SOCK_DGRAM)
peer.settimeout(1)
try:
    peer.connect((sys.argv[2], int(port))), peer.send(b"?"), peer.recv(1)
except (ConnectionRefusedError, TimeoutError) as error:
    sys.exit(isinstance(error, TimeoutError))
"""

    def is_open(pid: int, port: str, address: str) -> bool:
        with python(pid, KNOCK, port, address) as knocking:
            return knocking.wait(600) == 0

    def say(pid: int, program: str, *words: str) -> None:
        with python(pid, program, *words) as saying:
            assert saying.wait(600) == 0

    def knows(pid: int, command: str) -> str:
        return subprocess.check_output(["nsenter", f"--net=/proc/{pid}/ns/net", *command.split()], text=True)

    class Links:
        """The port, and what it answers."""

        def __init__(self) -> None:
            self.answers: asyncio.Queue[Message] = asyncio.Queue()
            self.port = LinuxLinks(lambda _, message: self.answers.put_nowait(message))

        async def arrange(self, *segments: Segment, lan: tuple[LanGuest, ...] = ()) -> None:
            self.port.receive(Arrange(1, "10.0.0.1", segments, lan_guests=lan), "networks")
            assert await self.answers.get() == Arranged(1)

        async def leases(self) -> dict[str, str]:
            self.port.receive(FindLeases(2), "networks")
            answer = await self.answers.get()
            assert isinstance(answer, Leases)
            return answer.addresses

    def guest(stack: ExitStack, mac: str, bridge: str, address: str) -> int:
        tap = ve_tap(mac_at(7, address)) if bridge == "luc-7" else lan_tap(mac)
        pid = machine(stack, tap, address)
        ip(f"link set {tap} master {bridge}\n")
        ip(f"link set eth0 address {mac}\naddress add {link_local(mac)}/64 dev eth0 nodad\n", pid)
        return pid

    async def in_a_ve(stack: ExitStack, links: Links) -> None:
        macs = [mac_of(7, 2), "00:50:56:aa:bb:cc", mac_of(7, 4)]  # the second came from elsewhere
        own = {mac: (f"10.1.0.{n}/24", f"fd01::{n}/64") for n, mac in enumerate(macs, 2)}
        await links.arrange(Segment(7, 1450, own=own))
        one, two, sly = (guest(stack, mac, "luc-7", own[mac][0]) for mac in macs)
        ip("".join(f"address add fd01::{n}/64 dev eth0 nodad\n" for n in (2,)), one)
        assert reaches(one, "10.1.0.3")
        assert reaches(sly, "10.1.0.3")

        say(sly, CLAIM, "10.1.0.3")
        say(sly, CLAIM, "10.1.0.1")
        assert macs[1] in knows(one, "ip neigh show 10.1.0.3")
        assert macs[2] not in knows(one, "ip neigh")
        assert reaches(one, "10.1.0.3")
        # An address that is nobody's, as two VMs share it of which one is enough.
        ip("address add 10.1.0.200/24 dev eth0\n", sly)
        assert reaches(one, "10.1.0.200")

        listening = stack.enter_context(python(two, CLIENT))
        stack.callback(listening.kill)
        assert listening.stdout
        assert listening.stdout.readline() == "listening\n"
        say(sly, ROGUE)
        say(one, END)
        assert listening.stdout.readline() == "that was all\n"
        assert "fd66" not in knows(two, "ip -6 route")

        ip(f"link set eth0 address {macs[1]}\n", sly)
        assert not reaches(sly, "10.1.0.2")
        ip(f"link set eth0 address {macs[0]}\n", sly)
        assert not reaches(sly, "10.1.0.3")
        assert reaches(one, "10.1.0.3")

    async def on_a_lan(stack: ExitStack, links: Links) -> None:
        ip("link add lucl-office type bridge forward_delay 0\nlink set lucl-office up\n")
        router = machine(stack, "office", "192.0.2.1/24")
        ip("link set office master lucl-office\n")
        fixed, asking = lan_mac(1), "52:54:00:12:34:56"
        guests = (LanGuest(fixed, "192.0.2.50"), LanGuest(asking, allow=("tcp/80 from 192.0.2.1",)))
        await links.arrange(lan=guests)
        known = guest(stack, fixed, "lucl-office", "192.0.2.50/24")
        client = guest(stack, asking, "lucl-office", "192.0.2.66/24")
        assert reaches(known, "192.0.2.1")
        assert not reaches(client, "192.0.2.1"), "nobody gave it that address"

        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        (folder / "leases").touch()
        (folder / "conf").write_text(
            f"start 192.0.2.100\nend 192.0.2.100\ninterface eth0\nlease_file {folder}/leases\n"
            f"pidfile {folder}/pid\noption subnet 255.255.255.0\n"
        )
        (folder / "script").write_text(
            '#!/bin/sh\n[ "$1" != bound ] || ip address add "$ip/24" dev "$interface"\n'
        )
        (folder / "script").chmod(0o755)
        inside = ["nsenter", f"--net=/proc/{router}/ns/net", "busybox", "udhcpd", "-f", str(folder / "conf")]
        server = stack.enter_context(subprocess.Popen(inside, stderr=subprocess.DEVNULL))
        stack.callback(server.kill)
        ip("address del 192.0.2.66/24 dev eth0\n", client)
        knows(client, f"busybox udhcpc -q -n -i eth0 -t 20 -T 1 -s {folder}/script")
        assert reaches(client, "192.0.2.1")
        assert await links.leases() == {asking: "192.0.2.100"}
        assert [is_open(router, port, "192.0.2.100") for port in ("tcp/80", "tcp/81")] == [True, False]
        assert not is_open(known, "tcp/80", "192.0.2.100")
        assert not is_open(router, "udp/80", "192.0.2.100")
        echo = stack.enter_context(python(router, ECHO))
        stack.callback(echo.kill)
        assert echo.stdout.readline() == "listening\n"
        assert is_open(client, "udp/7", "192.0.2.1"), "the answer to its own question passes its rules"
        # The set is kept when others come, and the record tells the next host, or this one after a flush.
        await links.arrange(lan=(*guests, LanGuest(lan_mac(3))))
        assert reaches(client, "192.0.2.1")
        subprocess.run(["nft", "flush", "ruleset"], check=True)
        await links.arrange(lan=(guests[0], LanGuest(asking, "192.0.2.100")))
        assert await links.leases() == {}
        assert reaches(client, "192.0.2.1")

        say(known, CLAIM, "192.0.2.1")
        assert fixed not in knows(client, "ip neigh show 192.0.2.1")
        assert reaches(client, f"{link_local(fixed)}%eth0")
        ip("address del 192.0.2.100/24 dev eth0\naddress add 192.0.2.77/24 dev eth0\n", client)
        assert not reaches(client, "192.0.2.1")

    async def main(stack: ExitStack) -> None:
        links = Links()
        ip("link set lo up\n")
        await in_a_ve(stack, links)
        await on_a_lan(stack, links)

    with ExitStack() as everything:
        asyncio.run(main(everything))

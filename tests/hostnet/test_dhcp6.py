"""A guest without cloud-init gets its IPv6 address: its kernel finds a router, a client asks by DHCPv6."""

from __future__ import annotations

import os
from ipaddress import IPv6Address

import pytest
from garbled import garbled
from namespaces import ip, machine, python, reaches, run_apart

from lucos.actors.links import Arrange, Arranged, Segment
from lucos.hostnet.dhcp6 import answer

MAC = "02:00:00:07:00:02"
ADDRESSES = ("10.1.0.2/24", "fd01::2/64")
SEGMENT = Segment(7, 1400, guests={MAC: (ADDRESSES[0], "web1")}, own={MAC: ADDRESSES})
# A question for an address (RFC 8415): who asks, and for which of its interfaces.
_ASK = "000100040003abcd" + "0003000c" + "00000001" + 16 * "0"


def test_what_is_no_question_of_a_guest_gets_no_answer() -> None:
    asked = bytes.fromhex("01123456" + _ASK)
    question = bytes.fromhex("60000000") + (8 + len(asked)).to_bytes(2, "big") + b"\x11\x01"
    question += IPv6Address("fe80::2").packed + IPv6Address("ff02::1:2").packed
    question += bytes.fromhex("02220223") + (8 + len(asked)).to_bytes(2, "big") + bytes(2) + asked
    assert answer(question, MAC, SEGMENT)
    assert not answer(question, "02:00:00:07:00:03", SEGMENT)
    for cut in garbled(question):
        answer(cut, MAC, SEGMENT)


@pytest.mark.skipif(os.geteuid() != 0, reason="makes network namespaces")
def test_a_guest_gets_the_ipv6_address_that_is_on_record_for_it() -> None:
    run_apart(__file__)


# Finds a server and asks it for an address: says which it gets, and for how long.
_CLIENT = """
import socket, sys
link = socket.if_nametoindex("eth0")
with socket.socket(socket.AF_INET6, socket.SOCK_DGRAM) as client:
    client.bind(("::", 546))
    client.settimeout(5)
    ask = bytes.fromhex(sys.argv[1])
    client.sendto(b"\\x01abc" + ask, ("ff02::1:2", 547, 0, link))
    offer = client.recv(1000)
    server = offer[offer.index(b"\\0\\x02\\0\\x0a"):][:14]
    client.sendto(b"\\x03abd" + ask + server, ("ff02::1:2", 547, 0, link))
    reply = client.recv(1000)
    given = reply[reply.index(b"\\0\\x05\\0\\x18") + 4:]
    print(offer[0], reply[0], socket.inet_ntop(10, given[:16]), given[20:24].hex())
"""

if __name__ == "__main__":
    import asyncio
    import subprocess
    from contextlib import ExitStack

    from lucos.actors import Message
    from lucos.hostnet.links import LinuxLinks
    from lucos.lab.processes import wait_until

    async def main(stack: ExitStack) -> None:
        answers: asyncio.Queue[Message] = asyncio.Queue()
        links = LinuxLinks(lambda _, message: answers.put_nowait(message))
        links.receive(Arrange(1, "10.0.0.1", (SEGMENT,), ("10.0.0.1",)), "networks")
        assert await answers.get() == Arranged(1)
        guest = machine(stack, "lucv0000070002", "192.0.2.9/32")
        ip("link set lucv0000070002 master luc-7\n")
        ip(f"link set eth0 down\nlink set eth0 address {MAC}\nlink set eth0 up\n", guest)

        def near() -> bool:
            command = ["nsenter", f"--net=/proc/{guest}/ns/net", "ip", "-6", "route"]
            return "fd01::/64 dev eth0 proto kernel" in subprocess.check_output(command, text=True)

        await asyncio.to_thread(wait_until, near, 10.0, "a router's word")
        with python(guest, _CLIENT, _ASK) as client:
            said = await asyncio.to_thread(client.communicate)
        assert said[0] == "2 7 fd01::2 ffffffff\n"
        ip("address add fd01::2/64 dev eth0 nodad\n", guest)
        machine(stack, "mate", "10.1.0.9/24", "address add fd01::9/64 dev eth0 nodad")
        ip("link set mate master luc-7\n")
        assert reaches(guest, "fd01::9")

    with ExitStack() as everything:
        asyncio.run(main(everything))

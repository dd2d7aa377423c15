"""A guest without cloud-init asks for an address and gets its own: a real DHCP client in a namespace."""

from __future__ import annotations

import os

import pytest
from garbled import garbled
from namespaces import ip, machine, python, reaches, run_apart

from lucos.actors.links import Arrange, Arranged, Segment
from lucos.hostnet.dhcp import answer

MAC = "02:00:00:07:00:02"
SEGMENT = Segment(7, 1450, guests={MAC: ("10.1.0.2/24", "web1")})


def asking(kind: int) -> bytes:
    question = b"\x01\x01\x06".ljust(28, b"\0") + bytes.fromhex(MAC.replace(":", ""))
    return question.ljust(236, b"\0") + b"\x63\x82\x53\x63\x35\x01" + bytes([kind, 255])


def test_a_guest_that_only_asks_for_settings_gets_no_lease() -> None:
    offer, settings, for_good = answer(asking(1), SEGMENT), answer(asking(8), SEGMENT), b"\x33\x04\xff"
    assert (offer[16:20], for_good in offer) == (bytes([10, 1, 0, 2]), True)
    assert (settings[16:20], for_good in settings, b"web1" in settings) == (bytes(4), False, True)


def test_what_is_no_question_of_a_guest_gets_no_answer() -> None:
    question = asking(1)
    assert answer(question, SEGMENT)
    assert not answer(question, Segment(7, 1450))
    for cut in garbled(question):
        answer(cut, SEGMENT)


@pytest.mark.skipif(os.geteuid() != 0, reason="makes network namespaces")
def test_a_guest_gets_the_address_that_is_on_record_for_it() -> None:
    run_apart(__file__)


# What busybox's client calls with what it was told.
_SCRIPT = """#!/bin/sh
[ "$1" = bound ] || exit 0
ip address add $ip/$mask dev $interface
ip link set $interface mtu $mtu
echo "$hostname $lease"
"""

# It reads the answer as it crosses the link, as dhclient and Windows do, and adds up the checksum.
_LISTENER = """
import socket, struct
wire = socket.socket(socket.AF_PACKET, socket.SOCK_DGRAM, socket.htons(0x0800))
print("listening", flush=True)
while (packet := wire.recv(2000))[20:22] != bytes([0, 67]):
    pass
summed = packet[12:20] + bytes([0, 17]) + packet[24:26] + packet[20:] + bytes(len(packet) % 2)
whole = sum(word for word, in struct.iter_unpack(">H", summed)) % 0xFFFF == 0
print(socket.inet_ntoa(packet[12:16]), whole)
"""

if __name__ == "__main__":
    import asyncio
    import subprocess
    from contextlib import ExitStack
    from pathlib import Path
    from tempfile import TemporaryDirectory

    from lucos.actors import Message
    from lucos.hostnet.links import LinuxLinks

    async def main(stack: ExitStack) -> None:
        answers: asyncio.Queue[Message] = asyncio.Queue()
        links = LinuxLinks(lambda _, message: answers.put_nowait(message))
        links.receive(Arrange(1, "10.0.0.1", (SEGMENT,), ("10.0.0.1",)), "networks")
        assert await answers.get() == Arranged(1)
        guest = machine(stack, "vm", "192.0.2.9/32")
        ip("link set vm master luc-7\n")
        ip(f"address flush dev eth0\nlink set eth0 address {MAC}\n", guest)
        script = Path(stack.enter_context(TemporaryDirectory()), "script")
        script.write_text(_SCRIPT)
        script.chmod(0o755)
        client = f"busybox udhcpc -i eth0 -n -q -f -t 30 -T 1 -O mtu -O hostname -s {script}"
        command = ["nsenter", f"--net=/proc/{guest}/ns/net", *client.split()]
        listener = stack.enter_context(python(guest, _LISTENER))
        stack.callback(listener.kill)
        assert listener.stdout.readline() == "listening\n"
        asked = await asyncio.to_thread(subprocess.run, command, capture_output=True, text=True)
        assert asked.stdout == "web1 4294967295\n", asked.stderr
        assert listener.stdout.readline() == "10.1.0.1 True\n"
        ip("address add 10.1.0.9/24 dev luc-7\n")
        assert reaches(guest, "10.1.0.9")

    with ExitStack() as everything:
        asyncio.run(main(everything))

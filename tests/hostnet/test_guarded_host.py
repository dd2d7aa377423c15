"""What a host with VMs does for others on its networks, and what VMs reach of other hosts: real packets."""

from __future__ import annotations

import os
import sys

import pytest
from namespaces import ip, machine, python, reaches, run_apart

needs_root = pytest.mark.skipif(os.geteuid() != 0, reason="makes network namespaces")

ANSWER = """
import socket, sys
sockets = []
for port in map(int, sys.argv[1:]):
    sockets.append(socket.create_server(("0.0.0.0", port)))
    sockets.append(socket.socket(socket.AF_INET, socket.SOCK_DGRAM))
    sockets[-1].bind(("0.0.0.0", port))
print("ready", flush=True)
import selectors
waiting = selectors.DefaultSelector()
for one in sockets:
    waiting.register(one, selectors.EVENT_READ)
while True:
    for key, _ in waiting.select():
        if key.fileobj.type == socket.SOCK_DGRAM:
            key.fileobj.sendto(b"here", key.fileobj.recvfrom(100)[1])
        else:
            key.fileobj.accept()
"""
ASK = """
import socket, sys
address, reached = sys.argv[1], []
for port in map(int, sys.argv[2:]):
    for kind in (socket.SOCK_STREAM, socket.SOCK_DGRAM):
        with socket.socket(socket.AF_INET, kind) as asking:
            asking.settimeout(0.3)
            try:
                asking.connect((address, port))
                if kind == socket.SOCK_DGRAM:
                    asking.send(b"who?")
                    asking.recv(100)
                reached.append(port)
            except OSError:
                pass
print(*reached, flush=True)
"""
FRAME = """
import socket, struct, sys
with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sending:
    sending.bind((sys.argv[1], 0))
    inner = b"\\xff" * 6 + bytes.fromhex("020000070009") + b"\\x88\\xb5" + bytes(46)
    sending.sendto(struct.pack(">II", 8 << 24, 7 << 8) + inner, (sys.argv[2], 4789))
"""


@needs_root
def test_vms_reach_no_port_of_hosts_and_strangers_send_no_frames() -> None:
    run_apart(__file__)


if __name__ == "__main__":
    import asyncio
    import json
    import subprocess
    from contextlib import ExitStack
    from pathlib import Path

    from lucos.actors import Message
    from lucos.actors.links import Arrange, Arranged, Segment
    from lucos.hostnet.links import LinuxLinks

    HERE, MEMBER, STRANGER = "10.0.0.1", "10.0.0.2", "10.0.0.3"
    UPLINK = Segment(7, 1450, "10.1.0.1/24")

    def frames() -> int:
        """How many came in by VXLAN."""
        told = subprocess.run(["ip", "-j", "-s", "link", "show", "lucvx-7"], capture_output=True, check=True)
        count: int = json.loads(told.stdout)[0]["stats64"]["rx"]["packets"]
        return count

    def say(pid: int, program: str, *arguments: str) -> str:
        with python(pid, program, *arguments) as process:
            return process.communicate(timeout=600)[0].strip()

    async def arrange(
        links: LinuxLinks, answers: asyncio.Queue[Message], *known: str, vms: bool = True
    ) -> None:
        links.receive(Arrange(1, HERE, (UPLINK,) if vms else (), known), "networks")
        assert await answers.get() == Arranged(1)

    def no_router(neighbour: int, inner: int) -> None:
        assert not reaches(neighbour, "10.9.0.2"), "the host is no router for its neighbours"
        assert not reaches(inner, STRANGER)

    async def main(stack: ExitStack) -> None:
        answers: asyncio.Queue[Message] = asyncio.Queue()
        links = LinuxLinks(lambda _, message: answers.put_nowait(message))
        forwarding = Path("/proc/sys/net/ipv4/ip_forward")
        forwarding.write_text("0")
        way = "route add 10.9.0.0/24 via 10.0.0.1\nroute add 172.17.0.0/24 via 10.0.0.1"
        neighbour = machine(stack, "eth0", f"{STRANGER}/24", f"address add {MEMBER}/24 dev eth0\n{way}")
        inner = machine(stack, "eth1", "10.9.0.2/24", "route add default via 10.9.0.1")
        ip(f"link set lo up\naddress add {HERE}/24 dev eth0\naddress add 10.9.0.1/24 dev eth1\n")
        no_router(neighbour, inner)

        await arrange(links, answers, HERE, MEMBER)
        guest = machine(stack, "vm7", "10.1.0.2/24", "route add default via 10.1.0.1")
        ip("link set vm7 master luc-7\n")
        no_router(neighbour, inner)

        listening = [str(port) for port in (80, 4789, *range(7410, 7416))]
        server = stack.enter_context(python(neighbour, ANSWER, *listening))
        stack.callback(server.kill)
        assert server.stdout is not None
        assert server.stdout.readline() == "ready\n"
        assert say(guest, ASK, STRANGER, *listening) == "80 80", "a host that nobody here knows"
        assert say(guest, ASK, MEMBER, *listening) == ""

        before = frames()
        say(neighbour, FRAME, STRANGER, HERE)
        assert frames() == before, "frames of a stranger"
        say(neighbour, FRAME, MEMBER, HERE)
        assert frames() == before + 1
        await arrange(links, answers, HERE, STRANGER)  # one host joined, one left
        say(neighbour, FRAME, MEMBER, HERE)
        assert frames() == before + 1
        say(neighbour, FRAME, STRANGER, HERE)
        assert frames() == before + 2

        # Somebody starts containers, whose devices are new, and another agent starts.
        container = machine(stack, "ct0", "172.17.0.2/24", "route add default via 172.17.0.1")
        ip("address add 172.17.0.1/24 dev ct0\n")
        assert reaches(container, STRANGER)
        await links.close()
        links = LinuxLinks(lambda _, message: answers.put_nowait(message))
        await arrange(links, answers, HERE, MEMBER)
        no_router(neighbour, inner)
        await arrange(links, answers)  # the last VM left
        no_router(neighbour, inner)
        assert reaches(container, STRANGER)

        # A host that was a router before remains one.
        await links.close()
        subprocess.run(["nft", "flush", "ruleset"], check=True)
        links = LinuxLinks(lambda _, message: answers.put_nowait(message))
        await arrange(links, answers, HERE, MEMBER)
        assert reaches(neighbour, "10.9.0.2")

    with ExitStack() as everything:
        asyncio.run(main(everything))
        sys.stdout.flush()

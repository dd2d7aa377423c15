"""A guest that ignores its network's MTU, as Windows does, still sends and gets large transfers."""

from __future__ import annotations

import os

import pytest
from namespaces import ip, machine, python, run_apart


@pytest.mark.skipif(os.geteuid() != 0, reason="makes network namespaces")
def test_segments_fit_the_network_whatever_the_guests_believe() -> None:
    run_apart(__file__)


# Both print the size of the segments that they send.
_SERVER = """
import socket
server = socket.create_server(("::", 7), family=socket.AF_INET6, dualstack_ipv6=True)
print("listening", flush=True)
while True:
    with server.accept()[0] as peer:
        print(peer.getsockopt(socket.SOL_TCP, socket.TCP_MAXSEG), flush=True)
        peer.sendall(peer.makefile("rb").read())
"""
_CLIENT = """
import socket, sys
with socket.create_connection((sys.argv[1], 7)) as peer:
    peer.sendall(bytes(1 << 20))
    peer.shutdown(socket.SHUT_WR)
    assert len(peer.makefile("rb").read()) == 1 << 20
    print(peer.getsockopt(socket.SOL_TCP, socket.TCP_MAXSEG))
"""

if __name__ == "__main__":
    import asyncio
    from contextlib import ExitStack

    from lucos.actors import Message
    from lucos.actors.links import Arrange, Arranged, Segment
    from lucos.hostnet.links import LinuxLinks
    from lucos.hostnet.taps import ve_tap
    from lucos.model import mac_of

    MAC, TIMESTAMPS_BYTES = mac_of(7, 2), 12

    async def main(stack: ExitStack) -> None:
        answers: asyncio.Queue[Message] = asyncio.Queue()
        links = LinuxLinks(lambda _, message: answers.put_nowait(message))
        segment = Segment(7, 1450, own={MAC: ("10.1.0.2/24", "fd00::2/64")})
        links.receive(Arrange(1, "10.0.0.1", (segment,)), "networks")
        assert await answers.get() == Arranged(1)
        # Both have an MTU of 1500. The far one stands for a guest on a host that does not clamp.
        guest = machine(stack, ve_tap(MAC), "10.1.0.2/24", "address add fd00::2/64 dev eth0 nodad")
        far = machine(stack, "far", "10.1.0.3/24", "address add fd00::3/64 dev eth0 nodad")
        ip(f"link set eth0 address {MAC}\n", guest)
        ip("".join(f"link set {port} master luc-7 mtu 1450\n" for port in (ve_tap(MAC), "far")))
        server = stack.enter_context(python(far, _SERVER))
        stack.callback(server.kill)
        assert server.stdout.readline() == "listening\n"
        for address, most_bytes in (("10.1.0.3", 1410), ("fd00::3", 1390)):
            client = stack.enter_context(python(guest, _CLIENT, address))
            stack.callback(client.kill)
            sizes = int(server.stdout.readline()), int(client.stdout.readline())
            assert sizes == (most_bytes - TIMESTAMPS_BYTES,) * 2, sizes

    with ExitStack() as everything:
        asyncio.run(main(everything))

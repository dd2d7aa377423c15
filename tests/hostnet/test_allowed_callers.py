"""Who may reach a VM, on real devices: others in its network, another VE, and callers from outside."""

from __future__ import annotations

import os

import pytest
from namespaces import ip, machine, python, reaches, run_apart

from lucos.actors.links import Arrange, Arranged, Passing, Segment


@pytest.mark.skipif(os.geteuid() != 0, reason="makes network namespaces")
def test_only_those_reach_a_vm_whom_its_rules_name() -> None:
    run_apart(__file__)


# Answers at some TCP ports, and at UDP port 53 by another port of its own choice to what is said there.
_SERVER = """
import selectors, socket, sys
ears = selectors.DefaultSelector()
for port in map(int, sys.argv[1:]):
    ear = socket.create_server(("", port))
    ears.register(ear, selectors.EVENT_READ, "tcp")
ask = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
ask.bind(("", 53))
ears.register(ask, selectors.EVENT_READ, "udp")
print("up", flush=True)
while True:
    for key, _ in ears.select():
        if key.data == "tcp":
            key.fileobj.accept()[0].close()
        else:
            data, sender = key.fileobj.recvfrom(100)
            key.fileobj.sendto(data, sender)
"""
_CONNECT = """
import socket, sys
socket.create_connection((sys.argv[1], int(sys.argv[2])), timeout=1).close()
"""
_QUESTION = """
import socket, sys
ask = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
ask.settimeout(1)
ask.sendto(b"name?", (sys.argv[1], 53))
assert ask.recv(100) == b"name?"
"""

if __name__ == "__main__":
    import asyncio
    import subprocess
    from contextlib import ExitStack

    from test_published import CALL, ECHO, said

    from lucos.actors import Message
    from lucos.hostnet.links import LinuxLinks
    from lucos.model import mac_of

    _VM, _MATE, _OUTSIDE, _HOST = "10.1.0.2", "10.1.0.3", "10.0.0.9", "10.0.0.1"

    def connects(pid: int, address: str, port: int) -> bool:
        with python(pid, _CONNECT, address, str(port)) as caller:
            caller.stderr = None
            return caller.wait(600) == 0

    def asks(pid: int, address: str) -> bool:
        with python(pid, _QUESTION, address) as caller:
            return caller.wait(600) == 0

    async def main(stack: ExitStack) -> None:
        answers: asyncio.Queue[Message] = asyncio.Queue()
        links = LinuxLinks(lambda _, message: answers.put_nowait(message))

        async def arrange(allow: dict[str, tuple[str, ...]], *callers: str) -> None:
            host = (mac_of(7, 254),)
            shop = Segment(7, 1450, "", (), "10.1.0.254/24", {}, allow, host if allow else ())
            port = Passing(443, (f"{_VM}:80",), "", callers or None, (8,) if callers else ())
            segments = (shop, Segment(8, 1450, "10.2.0.1/24"), Segment(9, 1450, "10.3.0.1/24"))
            links.receive(Arrange(1, _HOST, segments, (_HOST,), (port,)), "networks")
            assert await answers.get() == Arranged(1)

        ip(f"link add lan type bridge\nlink set lan up\nlink set lo up\naddress add {_HOST}/24 dev lan\n")
        client = machine(stack, "client", f"{_OUTSIDE}/24")
        ip("link set client master lan\n")
        await arrange({})
        vm, mate = machine(stack, "vm", f"{_VM}/24"), machine(stack, "mate", f"{_MATE}/24")
        other = machine(stack, "other", "10.2.0.2/24", "route add default via 10.2.0.1")
        third = machine(stack, "third", "10.3.0.2/24", "route add default via 10.3.0.1")
        for port, pid, mac in (("vm", vm, mac_of(7, 2)), ("mate", mate, mac_of(7, 3))):
            ip(f"link set {port} master luc-7\n")
            ip(f"link set eth0 address {mac}\n", pid)
        ip("link set other master luc-8\nlink set third master luc-9\n")
        for pid in (vm, mate):
            server = stack.enter_context(python(pid, _SERVER, "80", "81"))
            stack.callback(server.kill)
            assert server.stdout
            assert server.stdout.readline()

        assert connects(mate, _VM, 81), "without rules its VE reaches all"
        assert connects(client, _HOST, 443), "and everybody what is published"
        assert not connects(other, _HOST, 443), "but no other VE"

        echo = stack.enter_context(python(vm, ECHO, "82"))
        stack.callback(echo.kill)
        assert echo.stdout
        assert echo.stdout.readline()
        caller = stack.enter_context(python(mate, CALL, _VM, "82"))
        assert said(caller) == _MATE

        await arrange({mac_of(7, 2): ("tcp/80",)}, "192.0.2.0/24")
        assert said(caller, "still there") == "still there", "open connections stay"
        assert not connects(mate, _VM, 82)
        assert connects(mate, _VM, 80)
        assert not connects(mate, _VM, 81)
        assert not asks(mate, _VM)
        assert asks(vm, _MATE), "what it asks is answered"
        assert connects(vm, _MATE, 81), "others have no rules"
        assert connects(0, _VM, 81), "its hosts reach all"
        assert reaches(mate, _VM)
        assert not connects(client, _HOST, 443), "it is in another range"
        assert connects(other, _HOST, 443), "a VE that may"
        assert not connects(third, _HOST, 443)

        await arrange({mac_of(7, 2): (f"tcp/81 from {_MATE}", "udp/50-60")}, "10.0.0.0/24")
        assert connects(mate, _VM, 81)
        assert not connects(mate, _VM, 80)
        assert asks(mate, _VM)
        assert connects(client, _HOST, 443)
        await arrange({})
        assert connects(mate, _VM, 80)
        assert "luc_allow" not in subprocess.check_output(["nft", "list", "ruleset"], text=True)

    with ExitStack() as everything:
        asyncio.run(main(everything))

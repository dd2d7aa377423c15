"""Published ports on real devices: a client outside, two hosts, and a VM that moves from one to the other."""

from __future__ import annotations

import os
import subprocess

import pytest
from namespaces import ADDRESSES, ip, machine, python, reaches, run_apart, until_changed, until_table, within

from lucos.actors.links import Arrange, Arranged, FindPlace, HaveAddress, Neighbour, Passing, Place, Segment
from lucos.hostnet.firewall.host_rules import rules_for


def test_a_port_goes_to_its_vms_in_turn() -> None:
    one, three = Passing(80, ("10.1.0.2:8080",)), Passing(443, ("10.1.0.2:1", "10.1.0.3:1", "10.1.0.4:2"))
    rules = rules_for({"luc-7": ""}, (), "", passing=(one, three))
    assert "dnat ip to 10.1.0.2:8080" in rules
    assert "numgen inc mod 3 map { 0 : 10.1.0.2 . 1, 1 : 10.1.0.3 . 1, 2 : 10.1.0.4 . 2 }" in rules


@pytest.mark.skipif(os.geteuid() != 0, reason="makes network namespaces")
def test_a_connection_to_a_published_port_goes_on_when_the_vm_moves() -> None:
    run_apart(__file__)


# Says by which address it was reached from, then what it hears.
ECHO = """
import socketserver, sys
class Echo(socketserver.StreamRequestHandler):
    def handle(self):
        self.wfile.write(self.client_address[0].encode() + b"\\n")
        for line in self.rfile:
            self.wfile.write(line)
server = socketserver.ThreadingTCPServer(("", int(sys.argv[1])), Echo)
print("up", flush=True)
server.serve_forever()
"""
CALL = """
import socket, sys
with socket.create_connection((sys.argv[1], int(sys.argv[2])), timeout=5) as server:
    lines = server.makefile("rw")
    print(lines.readline().strip(), flush=True)
    for word in sys.stdin:
        lines.write(word); lines.flush()
        print(lines.readline().strip(), flush=True)
"""


def said(caller: subprocess.Popen[str], word: str = "") -> str:
    """What the server says to a word, or at first."""
    assert caller.stdin
    assert caller.stdout
    if word:
        print(word, file=caller.stdin, flush=True)
    return caller.stdout.readline().strip()


if __name__ == "__main__":
    import asyncio
    from contextlib import ExitStack

    from lucos.actors import Message
    from lucos.hostnet.links import LinuxLinks
    from lucos.model import mac_of

    _OWN = "10.0.0.50"
    _PORTS = (Passing(443, ("10.1.0.2:8443",)), Passing(80, ("10.1.0.2:8443",), _OWN))
    _HOSTS = ("10.0.0.1", "10.0.0.2")

    hosts: dict[int, tuple[LinuxLinks, asyncio.Queue[Message]]] = {}

    def agent() -> tuple[LinuxLinks, asyncio.Queue[Message]]:
        answers: asyncio.Queue[Message] = asyncio.Queue()
        return LinuxLinks(lambda _, message: answers.put_nowait(message)), answers

    async def arrange(number: int, vm_here: bool, passing: tuple[Passing, ...] = _PORTS) -> None:
        """Have host 1 or 2 of two as its agent would, with the VM there or on the other one."""
        links, answers = hosts.setdefault(number, agent())
        other = 3 - number
        known = [Neighbour(mac_of(7, 255 - other), (f"10.1.0.{255 - other}",), _HOSTS[other - 1])]
        known += [] if vm_here else [Neighbour(mac_of(7, 2), ("10.1.0.2",), _HOSTS[other - 1])]
        segment = Segment(7, 1450, "", tuple(known), host=f"10.1.0.{255 - number}/24")
        links.receive(Arrange(1, _HOSTS[number - 1], (segment,), _HOSTS, passing), "networks")
        answer = await answers.get()
        assert answer == Arranged(1), answer

    async def ask(number: int, request: FindPlace | HaveAddress) -> Place:
        links, answers = hosts[number]
        links.receive(request, "ports")
        answer = await answers.get()
        assert isinstance(answer, Place), answer
        return answer

    def call(pid: int, address: str, port: int = 443) -> subprocess.Popen[str]:
        return python(pid, CALL, address, str(port))

    async def main(stack: ExitStack) -> None:
        ip("link add lan type bridge\nlink set lan up\nlink set lo up\naddress add 10.0.0.1/24 dev lan\n")
        h2, client = machine(stack, "h2", "10.0.0.2/24"), machine(stack, "client", "10.0.0.9/24")
        ip("link set h2 master lan\nlink set client master lan\n")
        await arrange(1, vm_here=True)
        with within(h2):
            await arrange(2, vm_here=False)
        # It has no way outside, and answers its hosts all the same.
        guest = machine(stack, "vm", "10.1.0.2/24")
        ip("link set vm master luc-7\n")
        ip(f"link set eth0 address {mac_of(7, 2)}\n", guest)
        server = stack.enter_context(python(guest, ECHO, "8443"))
        stack.callback(server.kill)
        assert server.stdout
        assert server.stdout.readline()

        assert reaches(0, "10.1.0.2"), "a host and its VM"
        assert not reaches(client, "10.1.0.2"), "nobody else is asked in"
        callers = [stack.enter_context(call(client, host)) for host in _HOSTS]
        callers.append(stack.enter_context(call(0, _HOSTS[0])))
        seen = [said(caller) for caller in callers]
        assert seen == ["10.1.0.254", "10.1.0.253", "10.1.0.254"], "each host's own address"
        assert [said(caller, "here") for caller in callers] == ["here"] * 3

        ip(f"link set vm netns {h2}\n")
        ip("link set vm master luc-7 up\n", h2)
        await arrange(1, vm_here=False)
        with within(h2):
            await arrange(2, vm_here=True)
        assert [said(caller, "there") for caller in callers] == ["there"] * 3

        await check_own_address(stack, h2, client)

        subprocess.run(["nft", "flush", "ruleset"], check=True)
        await until_table("luc")
        with call(client, _HOSTS[0]) as late:
            assert said(late) == "10.1.0.254", "the rules are back"

        await arrange(1, vm_here=False, passing=())
        refused = call(client, _HOSTS[0])
        assert refused.wait(600) != 0, "the port is free again"

    async def expired() -> bool:
        return not (await ask(2, FindPlace(1, _OWN))).ours

    async def check_own_address(stack: ExitStack, h2: int, client: int) -> None:
        """One host at a time holds the floating address, and clients follow a failover at once."""
        assert (await ask(1, FindPlace(1, "10.9.0.50", ask=True))).device == ""
        assert await ask(1, FindPlace(1, _HOSTS[0])) == Place(
            1, "lan", taken="lan has it as a permanent address"
        )
        assert "answers for it on lan" in (await ask(1, FindPlace(1, _HOSTS[1], ask=True))).taken
        with within(h2):
            assert (await ask(2, HaveAddress(1, _OWN, 60.0))).ours
            with call(client, _OWN, 80) as caller:
                assert said(caller) == "10.1.0.253"
        assert "answers for it" in (await ask(1, HaveAddress(1, _OWN, 60.0))).taken
        with within(h2):
            assert (await ask(2, HaveAddress(1, _OWN, 1.9))).ours
            await until_changed(ADDRESSES, expired)  # its agent is silent from now on
        assert (await ask(1, HaveAddress(1, _OWN, 60.0))).ours
        with call(client, _OWN, 80) as caller:
            assert said(caller) == "10.1.0.254"
        other = call(client, _HOSTS[0], 80)
        assert other.wait(600) != 0, "it is published at that address alone"
        ip("link set lan down\n")
        assert (await ask(1, FindPlace(1, _OWN))).device == ""
        ip("link set lan up\n")
        assert not (await ask(1, HaveAddress(1, _OWN, 0.0))).ours
        assert not (await ask(1, FindPlace(1, _OWN))).ours

    with ExitStack() as everything:
        asyncio.run(main(everything))

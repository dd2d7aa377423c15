"""UDP and IPv6 at published ports, on real devices: a client, two hosts, and two VMs of which one moves."""

from __future__ import annotations

import os

import pytest

from hostnet.namespaces import ip, machine, python, reaches, run_apart, within


@pytest.mark.skipif(os.geteuid() != 0, reason="makes network namespaces")
def test_udp_and_ipv6_reach_a_vm_that_moves_and_leave_one_that_is_gone() -> None:
    run_apart(__file__)


# At port 7 it answers with its name and the caller's address and port. At UDP port 9 it says nothing.
SERVE = """
import socket, sys, threading
def said(peer):
    return f"{sys.argv[1]} {peer[0].removeprefix('::ffff:')} {peer[1]}".encode()
def talk(caller, peer):
    while caller.recv(99):
        caller.send(said(peer))
def accept():
    while True:
        threading.Thread(target=talk, args=tcp.accept()).start()
tcp = socket.create_server(("::", 7), family=socket.AF_INET6, dualstack_ipv6=True)
udp, mute = (socket.socket(socket.AF_INET6, socket.SOCK_DGRAM) for _ in range(2))
udp.bind(("::", 7)), mute.bind(("::", 9))
threading.Thread(target=accept).start()
print("up", flush=True)
while True:
    peer = udp.recvfrom(99)[1]
    udp.sendto(said(peer), peer)
"""

if __name__ == "__main__":
    import asyncio
    import socket
    from contextlib import ExitStack, suppress
    from pathlib import Path

    from msgspec.structs import replace

    from lucos.actors import Message
    from lucos.actors.links import (
        Arrange,
        Arranged,
        Check,
        Checked,
        FindListeners,
        Listeners,
        Neighbour,
        Passing,
        Segment,
    )
    from lucos.hostnet.firewall import udp_flows
    from lucos.hostnet.links import LinuxLinks
    from lucos.hostnet.traffic import meter
    from lucos.hostnet.vm_connections import takes_udp
    from lucos.lab.processes import PATIENCE_S
    from lucos.model import mac_of
    from lucos.networks.traffic import TrafficReport

    _HOSTS, _HOST6 = ("10.0.0.1", "10.0.0.2"), "2001:db8::1"
    _TCP, _UDP = socket.SOCK_STREAM, socket.SOCK_DGRAM
    udp_flows.GRACE_S = meter.REPORT_S = 0.2
    answers: asyncio.Queue[Message] = asyncio.Queue()
    counted: set[tuple[int, str]] = set()
    reported = asyncio.Event()

    def deliver(_: str, message: Message) -> None:
        if isinstance(message, TrafficReport):
            counted.update((flow.port, flow.peer) for flow in message.flows)
            reported.set()
        else:
            answers.put_nowait(message)

    def ports(*near: int, farther: tuple[int, ...] = ()) -> tuple[Passing, ...]:
        found = [Passing(80, ("10.1.0.2:7",))]
        for form in ("10.1.0.{}:7", "[fd01::{}]:7"):
            to, others = tuple(map(form.format, near)), tuple(map(form.format, farther))
            found += [Passing(53, to), Passing(53, to, protocol="udp", farther=others)]
        return tuple(found)

    async def ask(links: LinuxLinks, request: Message) -> Message:
        links.receive(request, "networks")
        return await answers.get()

    async def arrange(
        links: LinuxLinks, host: int, away: tuple[int, ...], passing: tuple[Passing, ...]
    ) -> None:
        """Have host 1 or 2 as its agent would, with those VMs on the other one."""
        there, own = _HOSTS[2 - host], 255 - host
        known = [Neighbour(mac_of(7, n), (f"10.1.0.{n}", f"fd01::{n:x}"), there) for n in (*away, 252 + host)]
        segment = Segment(7, 1450, "", tuple(known), f"10.1.0.{own}/24", host6=f"fd01::{own:x}/64")
        ves = {7: "shop"} if host == 1 else {}
        answer = await ask(links, Arrange(1, _HOSTS[host - 1], (segment,), _HOSTS, passing, ves=ves))
        assert answer == Arranged(1), answer

    def guest(stack: ExitStack, name: str, number: int) -> int:
        pid = machine(stack, name, f"10.1.0.{number}/24")
        ip(f"link set {name} master luc-7\n")
        ip(f"link set eth0 address {mac_of(7, number)}\naddress add fd01::{number}/64 dev eth0 nodad\n", pid)
        server = stack.enter_context(python(pid, SERVE, name))
        stack.callback(server.kill)
        assert server.stdout
        assert server.stdout.readline()
        return pid

    def call(stack: ExitStack, pid: int, address: str, kind: int, port: int = 53) -> socket.socket:
        with within(pid):
            caller = socket.socket(socket.AF_INET6 if ":" in address else socket.AF_INET, kind)
        stack.enter_context(caller).settimeout(PATIENCE_S)
        caller.connect((address, port))
        caller.setblocking(False)
        return caller

    async def said(caller: socket.socket, by: str = "") -> str:
        """The next answer of a VM, or of the one called `by`. UDP may lose packets, so it asks again."""
        async with asyncio.timeout(PATIENCE_S):
            while True:
                with suppress(ConnectionRefusedError, TimeoutError):
                    with suppress(BlockingIOError):
                        while caller.recv(99):  # late answers
                            pass
                    caller.send(b"?")
                    async with asyncio.timeout(0.2 if caller.type == _UDP else None):
                        answer = (await asyncio.get_running_loop().sock_recv(caller, 99)).decode()
                    if answer.startswith(by):
                        return answer
                await asyncio.sleep(0.02)  # no event says when another VM will answer

    def setting(name: str) -> str:
        return Path("/proc/sys/net/ipv6/conf", name).read_text().strip()

    async def main(stack: ExitStack) -> None:
        ip("link add lan type bridge\nlink set lan up\nlink set lo up\naddress add 10.0.0.1/24 dev lan\n")
        h2, client = machine(stack, "h2", "10.0.0.2/24"), machine(stack, "client", "10.0.0.9/24")
        ip(f"link set h2 master lan\nlink set client master lan\naddress add {_HOST6}/64 dev lan nodad\n")
        ip("address add 2001:db8::9/64 dev eth0 nodad\n", client)
        first, second = LinuxLinks(deliver), LinuxLinks(deliver)
        await arrange(first, 1, (), ports(2)[:1])
        assert setting("all/forwarding") == "0", "no port takes IPv6 yet"
        guest(stack, "one", 2)
        guest(stack, "two", 3)

        early = call(stack, client, _HOSTS[0], _UDP)
        early.send(b"?")
        await arrange(first, 1, (), ports(2))
        assert (await said(early)).startswith("one 10.1.0.254 "), "it began before the port was there"
        callers = [early, call(stack, client, _HOST6, _UDP), call(stack, client, _HOST6, _TCP)]
        callers.append(call(stack, os.getpid(), _HOST6, _TCP))
        before = [await said(caller) for caller in callers]
        assert all(answer.startswith("one fd01::fe ") for answer in before[1:]), before
        with pytest.raises(ConnectionRefusedError):
            call(stack, client, _HOST6, _TCP, 80)  # that one is for IPv4 only
        await check_host(stack, first, client)

        ip(f"link set one netns {h2}\n")
        with within(h2):
            await arrange(second, 2, (3,), ())
        ip("link set one master luc-7 up\n", h2)
        await arrange(first, 1, (2,), ports(3))  # for a moment no host reports it
        await arrange(first, 1, (2,), ports(3, farther=(2,)))
        assert (await said(call(stack, client, _HOST6, _UDP))).startswith("two "), "the nearer one"
        assert [await said(caller) for caller in callers] == before, "the VM sees the same flows"

        await arrange(first, 1, (2,), ports(3))
        for caller in callers[:2]:
            await said(caller, "two ")
        assert await said(callers[2]) == before[2], "TCP stays with its VM"
        await arrange(first, 1, (2,), ports(2, 3))
        for address in (_HOSTS[0], _HOST6):
            turns = {(await said(call(stack, client, address, _UDP))).split()[0] for _ in range(4)}
            assert turns == {"one", "two"}
        async with asyncio.timeout(PATIENCE_S):
            while not {(53, "10.0.0.9"), (53, "2001:db8::9")} <= counted:
                reported.clear()
                await said(early), await said(callers[1])
                with suppress(TimeoutError):  # packets are not counted while the sets are emptied
                    await asyncio.wait_for(reported.wait(), 3 * meter.REPORT_S)
        await first.close()

    async def check_host(stack: ExitStack, links: LinuxLinks, client: int) -> None:
        assert (setting("lan/forwarding"), setting("lan/accept_ra")) == ("0", "1"), "it still heeds routers"
        behind = machine(stack, "behind", "10.2.0.2/24")
        ip("address add 2001:db8:2::1/64 dev behind nodad\n")
        ip("address add 2001:db8:2::2/64 dev eth0 nodad\nroute add default via 2001:db8:2::1\n", behind)
        ip(f"route add default via {_HOST6}\n", client)
        assert reaches(client, "2001:db8:2::1")
        pings = (asyncio.to_thread(reaches, client, address) for address in ("2001:db8:2::2", "fd01::2"))
        checks = (Check(1, 7, "10.1.0.2", 7), Check(1, 7, "10.1.0.2", 9), Check(1, 7, "10.1.0.2", 8))
        gone = takes_udp("luc-7h", "10.1.0.4", 7)
        assert await asyncio.gather(*pings, gone) == [False] * 3, "it is no router"
        for check, ok in zip(checks, (True, True, False), strict=True):
            assert await ask(links, replace(check, protocol="udp")) == Checked(1, ok), check
        stack.enter_context(socket.socket(type=_UDP)).bind(("", 5000))
        found = await ask(links, FindListeners(1, (53, 4789, 5000, 7410), "udp"))
        assert isinstance(found, Listeners)
        assert sorted(found.programs) == [4789, 5000, 7410]

    with ExitStack() as everything:
        asyncio.run(main(everything))

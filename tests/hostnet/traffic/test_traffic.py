"""A host counts and times the connections that it carries: real packets, from a client behind a slow link."""

from __future__ import annotations

import os

import pytest

from hostnet.namespaces import has_table, ip, machine, python, run_apart, until_table
from lucos.hostnet.traffic.meter import Count, flows_of
from lucos.networks.traffic import FLOWS_MAX, NEAR, Flow, TrafficReport


def test_a_report_names_the_busiest_peers_and_sums_the_others() -> None:
    counts = [Count(7, 443, f"10.9.{n // 256}.{n % 256}", 2) for n in range(FLOWS_MAX + 9)]
    busiest = [Count(7, 443, "192.0.2.1", 2), Count(7, 443, "192.0.2.1", 2)]
    others = [Count(7, 443, "", 40), Count(8, 80, "192.0.2.1", 2)]
    rest, *named = flows_of(counts + busiest + others, {7: "shop"}, {"192.0.2.1": 0.02})
    assert len(named) == FLOWS_MAX
    assert named[-1] == Flow("shop", 443, "192.0.2.1", 0.02, 2, 4)
    assert rest == Flow("shop", 443, "", 0.0, 10 + 20, 20 + 40)


@pytest.mark.skipif(os.geteuid() != 0, reason="makes network namespaces")
def test_a_host_learns_who_uses_a_port_and_from_how_far() -> None:
    run_apart(__file__)


SERVE = """
import socket, sys
server, kept = socket.create_server(("", 80), backlog=4096), []
print("up", flush=True)
while True:
    kept = [*kept[-9:], server.accept()[0]]
"""
# For each line of its input it makes so many connections, then says something on the last one.
CALL = """
import socket, sys
print("up", flush=True)
for line in sys.stdin:
    for _ in range(int(line)):
        server = socket.create_connection((sys.argv[1], int(sys.argv[2])), 60)
    server.send(b"x")
    print("done", flush=True)
"""
# The host cannot answer to that address, as to a forged one.
KNOCK = """
import socket
caller = socket.socket()
caller.bind(("10.9.9.9", 0))
caller.setblocking(False)
caller.connect_ex(("10.0.0.1", 443))
"""

if __name__ == "__main__":
    import asyncio
    import subprocess
    import sys
    from collections.abc import Callable
    from contextlib import ExitStack, suppress

    from lucos.actors import Message
    from lucos.actors.links import Arrange, Arranged, Passing, Segment
    from lucos.hostnet.links import LinuxLinks
    from lucos.hostnet.traffic import meter
    from lucos.lab.processes import PATIENCE_S

    _FAR, _CLOSE, _RTT_S = "10.0.0.8", "10.0.0.9", 0.04
    meter.REPORT_S = 0.1
    meter.TRAFFIC_RULES = meter.TRAFFIC_RULES.replace(f"size {meter.CONNECTIONS_MAX}", "size 4")
    heard: dict[str, asyncio.Queue[Message]] = {NEAR: asyncio.Queue(), "networks": asyncio.Queue()}
    seen: list[Flow] = []

    async def reported(caller: subprocess.Popen[str], calls: int, wanted: Callable[[Flow], bool]) -> Flow:
        """Call again until a report has such a flow: packets are not counted while the sets are emptied."""
        assert caller.stdout
        async with asyncio.timeout(PATIENCE_S):
            while True:
                print(calls, file=caller.stdin, flush=True)
                assert await asyncio.to_thread(caller.stdout.readline)
                with suppress(TimeoutError):
                    while report := await asyncio.wait_for(heard[NEAR].get(), 3 * meter.REPORT_S):
                        assert isinstance(report, TrafficReport)
                        seen.extend(report.flows)
                        for flow in filter(wanted, report.flows):
                            return flow

    def begun(stack: ExitStack, pid: int, *program: str) -> subprocess.Popen[str]:
        process = stack.enter_context(python(pid, *program))
        stack.callback(process.kill)
        assert process.stdout
        assert process.stdout.readline()
        return process

    async def main(stack: ExitStack) -> None:
        wan = [sys.executable, "-m", "lucos.lab.wan", "2", str(_RTT_S * 1000), "/dev/null"]
        switch = stack.enter_context(subprocess.Popen(wan, stdout=subprocess.PIPE))
        stack.callback(switch.kill)
        assert switch.stdout
        switch.stdout.read()
        far, close = machine(stack, "unused", "10.2.0.1/24"), machine(stack, "close", f"{_CLOSE}/24")
        ip("link add lan type bridge\nlink set lan up\nlink set lo up\naddress add 10.0.0.1/24 dev lan\n")
        ip(f"link set close master lan\nlink set wan1 master lan up\nlink set wan2 netns {far}\n")
        ip(f"link set wan2 up\naddress add {_FAR}/24 dev wan2\n", far)
        links = LinuxLinks(lambda to, message: heard[to].put_nowait(message))
        segment = Segment(7, 1450, "10.1.0.1/24", host="10.1.0.254/24")
        port = Passing(443, ("10.1.0.2:80",))
        links.receive(Arrange(1, "10.0.0.1", (segment,), (), (port,), ves={7: "shop"}), "networks")
        assert await heard["networks"].get() == Arranged(1)
        guest = machine(stack, "vm", "10.1.0.2/24", "route add default via 10.1.0.1")
        ip("link set vm master luc-7\n")
        begun(stack, guest, SERVE)
        await until_table("luc_traffic")

        ip("address add 10.9.9.9/32 dev eth0\n", close)
        with python(close, KNOCK) as knock:
            assert knock.wait() == 0
        caller = begun(stack, far, CALL, "10.0.0.1", "443")
        flow = await reported(caller, 1, lambda flow: flow.rtt_s > 0)
        assert (flow.ve, flow.port, flow.peer) == ("shop", 443, _FAR)
        assert flow.rtt_s >= _RTT_S, flow

        await reported(caller, 0, Flow("shop", 443, _FAR, 0.0, 1, 1).__eq__)  # an old connection counts, too

        begun(stack, far, SERVE)
        caller = begun(stack, guest, CALL, _FAR, "80")
        flow = await reported(caller, 1, lambda flow: flow.port == 0 and flow.rtt_s > 0)
        assert flow.peer == _FAR
        assert flow.rtt_s >= _RTT_S, flow

        caller = begun(stack, close, CALL, "10.0.0.1", "443")
        await reported(caller, 100, lambda flow: not flow.peer)  # the kernel's set is full
        assert {flow.peer for flow in seen} == {_FAR, _CLOSE, ""}, seen

        subprocess.run(["nft", "flush", "ruleset"], check=True)
        await until_table("luc_traffic")
        links.receive(Arrange(2, "10.0.0.1", ()), "networks")
        assert await heard["networks"].get() == Arranged(2)
        assert not has_table("luc_traffic")
        await links.close()

    with ExitStack() as everything:
        asyncio.run(main(everything))

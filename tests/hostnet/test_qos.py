"""Packets of a VM reach its class on the host's interface, bridged or routed."""

from __future__ import annotations

import asyncio
import os
import re
from contextlib import ExitStack
from pathlib import Path

import pytest
from namespaces import ip, machine, reaches, run_apart

from lucos.actors.links import Rate
from lucos.hostnet.qos import Queues, rate_rules
from lucos.hostnet.taps import ve_tap
from lucos.lab.processes import run

MAC = "02:00:00:01:00:02"
RATES = [Rate(5, "02:00:00:01:00:03", shares=100), Rate(0, MAC, shares=300)]


@pytest.mark.skipif(os.geteuid() != 0, reason="network namespaces need root")
def test_shares_of_interfaces() -> None:
    run_apart(__file__)


async def story(stack: ExitStack) -> None:
    guest = machine(stack, ve_tap(MAC), "10.1.0.2/24", "route add default via 10.1.0.1")
    machine(stack, "lan", "10.1.0.9/24")
    machine(stack, "wan", "10.2.0.9/24", "route add default via 10.2.0.1")
    ip("link add br0 up type bridge\naddress add 10.1.0.1/24 dev br0\naddress add 10.2.0.1/24 dev wan\n")
    ip(f"link set lan master br0\nlink set {ve_tap(MAC)} master br0\n")
    Path("/proc/sys/net/ipv4/ip_forward").write_text("1")
    complaints: list[str] = []
    queues = Queues({"lan": 700, "wan": 700}, complaints.append)
    await queues.arrange(RATES[:1])
    await queues.arrange(RATES)
    run(["nft", "-f", "-"], rate_rules(RATES))
    for device, address in (("lan", "10.1.0.9"), ("wan", "10.2.0.9")):
        assert any(reaches(guest, address) for _ in range(10))
        shown = run(["tc", "-s", "class", "show", "dev", device])
        assert re.search(r"4c00:4 .* rate 300Mbit ceil 700Mbit.*\n Sent [1-9]", shown), shown
    assert not complaints, complaints

    await Queues({}, complaints.append).arrange(RATES)
    assert "set link_mbps" in complaints.pop()
    assert "htb" not in run(["tc", "qdisc", "show"])

    run(["tc", "qdisc", "add", "dev", "lan", "root", "pfifo"])
    await Queues({"lan": 700}, complaints.append).arrange(RATES)
    assert "no effect on lan" in complaints.pop()
    assert run(["tc", "qdisc", "show", "dev", "lan"]).startswith("qdisc pfifo")


if __name__ == "__main__":
    with ExitStack() as everything:
        asyncio.run(story(everything))

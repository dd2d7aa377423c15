"""The Links port on real devices, in a network namespace of the test's own."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest
from msgspec.structs import replace

from lucos.actors.links import Arrange, Arranged, FindNeighbours, Neighbour, Segment
from lucos.hostnet.links import commands, entries_of
from lucos.hostnet.update_batches import only_adds_vms

HERE = "10.0.0.1"
_FAR = Neighbour("02:00:00:07:00:02", ("10.1.0.2", "fd01::2"), "10.0.0.2")
_NEAR = Neighbour("02:00:00:07:00:03", ("10.1.0.3",), "10.0.0.3")
_NEW = Neighbour("02:00:00:07:00:04", ("10.1.0.4",), _NEAR.host)


def test_a_vm_that_moves_takes_one_command_of_one_program() -> None:
    before = entries_of(HERE, [Segment(7, 1450, "", (_FAR, _NEAR))])
    moved = Neighbour(_FAR.mac, _FAR.addresses, _NEAR.host)
    after = entries_of(HERE, [Segment(7, 1450, "", (moved, _NEAR))])
    assert commands(before, after) == [
        ("forwarding", "fdb del 00:00:00:00:00:00 dev lucvx-7 dst 10.0.0.2 self"),
        ("forwarding", f"fdb replace {_FAR.mac} dev lucvx-7 dst 10.0.0.3 self master static"),
    ]
    assert commands(after, after) == []


def test_only_a_new_vm_on_a_known_host_may_wait() -> None:
    def asked(*vms: Neighbour, gateway: str = "", hosts: tuple[str, ...] = ()) -> Arrange:
        return Arrange(len(vms), HERE, (Segment(7, 1450, gateway, vms),), hosts)

    before = asked(_FAR, _NEAR)
    assert only_adds_vms(before, asked(_FAR, _NEAR, _NEW))
    urgent = {
        "a new host": asked(_FAR, _NEAR, replace(_NEW, host="10.0.0.4")),
        "a VM has gone": asked(_FAR, _NEW),
        "a VM has moved": asked(_FAR, replace(_NEAR, host=_FAR.host), _NEW),
        "an uplink": asked(_FAR, _NEAR, _NEW, gateway="10.1.0.1/24"),
        "a host has joined": asked(_FAR, _NEAR, _NEW, hosts=("10.0.0.4",)),
        "the network has gone": Arrange(1, HERE, ()),
    }
    assert [why for why, after in urgent.items() if only_adds_vms(before, after)] == []


@pytest.mark.skipif(os.geteuid() != 0, reason="makes a network namespace")
@pytest.mark.parametrize("ipv6_off", [False, True], ids=["IPv6 on", "IPv6 off for new devices"])
def test_what_is_wanted_is_there_and_nothing_else_of_ours(ipv6_off: bool) -> None:
    """The program below says more where it fails."""
    script = "echo 1 >/proc/sys/net/ipv6/conf/all/disable_ipv6; " if ipv6_off else ""
    command = ["unshare", "--net", "sh", "-c", f'{script}exec "$0" "$1"', sys.executable, __file__]
    source = Path(__file__).parents[2] / "src"
    run = subprocess.run(
        command,
        env={**os.environ, "PYTHONPATH": str(source)},
        capture_output=True,
        text=True,
        check=False,
        timeout=600,
    )
    assert run.returncode == 0, run.stderr


if __name__ == "__main__":
    import asyncio

    from lucos.actors import Message
    from lucos.hostnet.links import LinuxLinks, _observe

    async def arrange(links: LinuxLinks, answers: asyncio.Queue[Message], *segments: Segment) -> None:
        links.receive(Arrange(1, HERE, segments), "networks")
        assert await answers.get() == Arranged(1)
        assert await _observe() == entries_of(HERE, segments)

    async def main() -> None:
        answers: asyncio.Queue[Message] = asyncio.Queue()
        links = LinuxLinks(lambda _, message: answers.put_nowait(message))
        subprocess.run(["ip", "link", "add", "luc-mine", "type", "bridge"], check=True)
        await arrange(links, answers, Segment(7, 1450, "", (_FAR, _NEAR)), Segment(8, 1450))
        links.receive(FindNeighbours(2), "networks")
        found = (await answers.get()).by_network
        assert entries_of(HERE, [Segment(7, 1450, "", found[7]), Segment(8, 1450)]) == await _observe()
        # A new VM just after a change: its entries follow the answer, without another request.
        grown = Segment(7, 1450, "", (_FAR, _NEAR, _NEW)), Segment(8, 1450)
        links.receive(Arrange(3, HERE, grown), "networks")
        assert await answers.get() == Arranged(3)
        while await _observe() != entries_of(HERE, grown):
            pass
        # The VM comes here: once it was heard its entry hangs on its own port.
        subprocess.run(["ip", "link", "add", "vm", "master", "luc-7", "type", "veth"], check=True)
        taken = f"bridge fdb replace {_FAR.mac} dev vm master static".split()
        subprocess.run(taken, check=True)
        await arrange(links, answers, Segment(7, 1450, "", (_NEAR,)), Segment(8, 1450))
        # Somebody meddles, and another agent starts that knows nothing.
        subprocess.run(["ip", "link", "del", "lucvx-7"], check=True)
        subprocess.run(["ip", "link", "set", "luc-8", "mtu", "1400"], check=True)
        successor = LinuxLinks(lambda _, message: answers.put_nowait(message))
        await arrange(successor, answers, Segment(7, 1450, "", (_FAR, _NEAR)), Segment(8, 1450, "", (_NEAR,)))
        # A host that the networks' tracker does not know may bring frames, and guests may not reach it.
        successor.know(["10.0.0.9"])
        await answers.get()
        assert "10.0.0.9" in subprocess.check_output(["nft", "list", "table", "inet", "luc"], text=True)
        await arrange(successor, answers)
        subprocess.run(["ip", "link", "del", "luc-mine"], check=True)  # it is not ours

    asyncio.run(main())

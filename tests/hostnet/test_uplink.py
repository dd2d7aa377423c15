"""What guests reach beyond their network: real packets between namespaces of the test's own."""

from __future__ import annotations

import os

import pytest
from namespaces import ip, machine, reaches, run_apart

from lucos.hostnet.firewall.host_rules import NO_RULES, rules_for


def test_only_networks_with_an_uplink_get_out_and_their_names_are_asked_for() -> None:
    assert rules_for({}, (), "10.9.9.9") == NO_RULES
    assert "masquerade" not in rules_for({"luc-7": ""}, (), "10.9.9.9")
    opened = rules_for({"luc-7": "10.1.0.1/24"}, ("10.0.0.1", "fd00::1"), "10.9.9.9")
    assert 'iifname . ip saddr { "luc-7" . 10.1.0.0/24 } masquerade' in opened
    assert "elements = { 10.0.0.1, 10.1.0.1 }" in opened
    assert "th dport 53 dnat ip to 10.9.9.9" in opened
    assert "dnat ip to" not in rules_for({"luc-7": "10.1.0.1/24"}, (), "")


@pytest.mark.skipif(os.geteuid() != 0, reason="makes network namespaces")
def test_guests_reach_the_outside_through_their_host_and_nobody_else() -> None:
    run_apart(__file__)


if __name__ == "__main__":
    import asyncio
    from contextlib import ExitStack

    from lucos.actors import Message
    from lucos.actors.links import Arrange, Arranged, Segment
    from lucos.hostnet.links import GATEWAY, LinuxLinks
    from lucos.model import mac_of

    async def main(stack: ExitStack) -> None:
        answers: asyncio.Queue[Message] = asyncio.Queue()
        links = LinuxLinks(lambda _, message: answers.put_nowait(message))
        segments = (Segment(7, 1450, "10.1.0.1/24"), Segment(8, 1450), Segment(9, 1450, "10.2.0.1/24"))
        links.receive(Arrange(1, "10.0.0.1", segments, ("10.0.0.1", "10.0.0.2")), "networks")
        assert await answers.get() == Arranged(1)
        # Nobody outside knows a way to the guests: what comes back was sent in the host's name.
        outside = machine(stack, "eth0", "10.0.0.3/24", "address add 10.0.0.2/24 dev eth0")
        ip("link set lo up\naddress add 10.0.0.1/24 dev eth0\n")
        way = "route add default via 10.1.0.1"
        guest = machine(stack, "vm7", "10.1.0.2/24", way)
        sly = machine(stack, "vm8", "10.1.0.2/24", way)
        mate = machine(stack, "vm7b", "10.1.0.3/24", way)
        other = machine(stack, "vm9", "10.2.0.2/24", "route add default via 10.2.0.1")
        ip("".join(f"link set {port} master luc-{port[2]}\n" for port in ("vm7", "vm7b", "vm8", "vm9")))
        # It knows where the bridge is, though nobody tells it.
        ip(f"neigh replace 10.1.0.1 lladdr {mac_of(8, GATEWAY)} dev eth0 nud permanent\n", sly)

        assert reaches(guest, "10.1.0.3")
        assert reaches(guest, "10.0.0.3")
        assert reaches(mate, "10.0.0.3")
        assert reaches(other, "10.0.0.3")
        assert reaches(guest, "10.1.0.1")
        assert not reaches(guest, "10.0.0.2"), "a host of the cluster"
        assert not reaches(guest, "10.2.0.2"), "a VM of another VE"
        assert not reaches(sly, "10.0.0.3"), "it has no uplink"
        ip("route add 10.1.0.0/24 via 10.0.0.1\n", outside)
        assert not reaches(outside, "10.1.0.2"), "nobody was asked in"

    with ExitStack() as everything:
        asyncio.run(main(everything))

"""`luc doctor` between hosts: what it makes of what they saw of each other."""

from __future__ import annotations

import asyncio
from typing import Any

import msgspec
import pytest

from lucos.api.answers import Finding, Status
from lucos.control.queries.examination import About, Sight
from lucos.monitoring.doctor.host_pairs import CheckedHost, Visit, judge_stopped, judge_visits, judge_voters
from lucos.monitoring.doctor.packets import PacketListener, PacketSender

H1, H2 = CheckedHost("h1", "192.0.2.1"), CheckedHost("h2", "192.0.2.2")
ABOUT = About("1.0", 0.0, "AuthenticAMD", "AMD EPYC", "r1")
GOOD = Sight({}, True, 1500)


def judged(*, mine: About = ABOUT, wrong_clock: bool = False, **changes: Any) -> dict[str, Finding]:
    """What is not right after h1 has met h2."""
    facts = {"here": GOOD, "there": GOOD, "about": ABOUT, "packet_bytes": 1500, "membership_port": 7411}
    found = judge_visits(H1, mine, [Visit(H2, **(facts | changes))], wrong_clock=wrong_clock)
    return {finding.check: finding for finding in found if finding.status is not Status.OK}


def test_two_hosts_that_are_well() -> None:
    assert judged() == {}
    assert judge_visits(H1, ABOUT, []) == []


def test_two_boards_with_one_uuid() -> None:
    cheap = msgspec.structs.replace(ABOUT, board="03000200-0400-0500-0006-000700080009")
    twin = judged(mine=cheap, about=cheap)["board"]
    assert (twin.node, twin.status) == ("h2", Status.ERROR)
    assert "as h1 has" in twin.text
    assert "host_uuid" in twin.fix
    assert judged(mine=cheap) == {}


def test_a_registry_on_too_few_hosts_is_named_with_its_cause() -> None:
    mixed = {"h1": "3.5", "h2": "3.4", "h3": "3.4"}
    assert judge_voters("h1", mixed, ["h1", "h2", "h3"]) == []
    found = judge_voters("h1", mixed, ["h1"])
    assert [finding.node for finding in found] == ["h2", "h3"]
    assert "on only 1 of 3 hosts: the etcd 3.4 of h2 cannot join the registry's etcd 3.5" in found[0].text
    (unknown,) = judge_voters("h1", {"h1": "3.5", "h2": "", "h3": ""}, ["h1"])
    assert "luc events" in unknown.fix


def test_each_direction_is_told_apart() -> None:
    towards_h2 = judged(here=Sight({"7412/tcp": "no answer"}, True, 1500))["network"]
    assert (towards_h2.node, towards_h2.text) == ("h2", "h1 does not reach 7412/tcp (no answer)")
    assert "saddr 192.0.2.1" in towards_h2.fix
    towards_h1 = judged(here=Sight({}, False, 0))["network"]
    assert towards_h1.node == "h1"
    assert towards_h1.text == "h2 does not reach 7411/udp (nothing comes), 4789/udp (nothing comes)"
    idle = judged(there=Sight({"7412/tcp": "refused", "7414/tcp": "refused"}, True, 1500))["network"]
    assert (idle.node, idle.fix) == ("h1", "systemctl restart luc-disks luc-registry")


def test_nobody_is_blamed_for_what_nobody_could_see() -> None:
    assert judged(here=Sight({}, True, -1)) == {}


def test_a_host_that_does_not_answer() -> None:
    gone = judged(there=None, about=None, here=Sight({"7410/tcp": "no answer"}))["network"]
    assert gone.node == "h2"
    assert "luc host rm h2" in gone.fix
    deaf = judged(there=None, about=None, here=GOOD)["network"]
    assert deaf.node == "h1"
    assert "maybe it cannot reach h1" in deaf.text


@pytest.mark.parametrize(
    ("behind_s", "status", "text"),
    [(600.0, Status.ERROR, "600 s behind h1"), (-2.0, Status.WARNING, "2 s ahead of h1")],
)
def test_clocks_that_differ(behind_s: float, status: Status, text: str) -> None:
    found = judged(behind_s=behind_s)["clocks"]
    assert (found.node, found.status, found.text) == ("h2", status, text)


def test_a_host_whose_clock_is_wrong_does_not_blame_the_others() -> None:
    found = judged(behind_s=600.0, wrong_clock=True)["clocks"]
    assert (found.node, found.text) == ("h1", "600 s ahead of h2")


def test_hosts_that_do_not_match() -> None:
    other = About("1.1", 0.0, "GenuineIntel", "Xeon", "r2")
    found = judged(mine=other)
    assert "luc 1.1 on h1; 1.0 on h2" in found["versions"].text
    assert "between GenuineIntel on h1; AuthenticAMD on h2" in found["processors"].text
    assert found["registry"].status is Status.ERROR


def test_an_ear_hears_how_long_packets_may_be() -> None:
    async def heard() -> int:
        with PacketListener("127.0.0.1") as ear, PacketSender("127.0.0.1", (576, 1400)) as voice:
            if ear.longest_bytes == 0:
                voice.speak()
                async with asyncio.timeout(10):
                    while ear.longest_bytes < 1400:
                        await asyncio.sleep(0)
            return ear.longest_bytes

    # Who is not root may not listen, which is no finding.
    assert asyncio.run(heard()) in (1400, -1)


def test_a_host_whose_agent_was_stopped_is_not_passed_over() -> None:
    assert judge_stopped([]) == []
    (found,) = judge_stopped(["h2"])
    assert (found.node, found.check, found.status) == ("h2", "agent", Status.WARNING)
    assert "systemctl start luc-agent on h2" in found.fix


def test_between_sites_the_port_of_wireguard_is_named_and_its_header_counts() -> None:
    blocked = judged(wireguard_port=7410, there=Sight({}, True, 0))["network"]
    assert blocked.text.startswith("h1 does not reach 7410/udp (nothing comes through WireGuard")
    short = judged(wireguard_port=7410, packet_bytes=1420, there=Sight({}, True, 1320))["mtu"]
    assert "more than 1400 bytes are lost, though the MTU is 1500" in short.text


def test_a_policy_that_only_some_hosts_have() -> None:
    found = judged(mine=About("1.0", 0.0, "AuthenticAMD", "AMD EPYC", "r1", policy="mine.py:P in version 1"))
    assert found["policies"].text == "hosts differ: mine.py:P in version 1 on h1; no policy on h2"

"""What is decided or said about a registry, without one."""

from __future__ import annotations

import msgspec
import pytest

from lucos.actors.real.etcd.cluster import EtcdMember, EtcdStatus
from lucos.cluster.etcd.defragmentation import next_to_shrink
from lucos.cluster.etcd.health import MemberHealth, judge, judge_seats, survival
from lucos.cluster.etcd.identity import odd_one_out
from lucos.cluster.etcd.survey import MemberState
from lucos.cluster.member_plan import Seat

MIB = 2**20


@pytest.mark.parametrize(
    ("mine", "others", "gives_way_to"),
    [
        ("1-older", {"h2": "1-older"}, ""),
        ("1-older", {"h2": "2-newer"}, ""),
        ("2-newer", {"h2": "1-older"}, "h2"),
        ("a", {"h2": "b", "h3": "b"}, "h2"),
        ("b", {"h2": "a", "h3": "b"}, ""),
        ("a", {}, ""),
    ],
)
def test_of_two_registries_most_hosts_or_the_older_one_are_right(
    mine: str, others: dict[str, str], gives_way_to: str
) -> None:
    assert odd_one_out(mine, others) == gives_way_to


def state(host: str, size_mib: int, used_mib: int, leader: int = 1) -> MemberState:
    number = int(host[1:])
    told = {
        "header": {"member_id": number},
        "leader": leader,
        "dbSize": size_mib * MIB,
        "dbSizeInUse": used_mib * MIB,
    }
    return MemberState(host, EtcdMember(number, host), msgspec.convert(told, EtcdStatus))


def test_files_are_rewritten_one_by_one_and_the_leaders_last() -> None:
    large = [state("h1", 300, 20), state("h2", 300, 20), state("h3", 30, 20)]
    assert next_to_shrink(large) == large[1]
    assert next_to_shrink([large[0], large[2]]) == large[0]
    assert next_to_shrink([large[2]]) is None
    assert next_to_shrink([*large, state("h4", 20, 20, leader=0)]) is None, "one does not run"


def test_what_a_cluster_survives_is_said_plainly() -> None:
    assert survival(["h1"]) == (
        "h1 is the registry's only voter: while it is down, VMs on other hosts run, "
        "but nothing can be changed, and leased VMs freeze."
    )
    assert survival(["h3", "h1", "h2"]) == "h1, h2 and h3 are the registry's voters: one of them may be down."


def test_health_names_the_command_for_each_lost_member() -> None:
    well = [MemberHealth("h1", "https://h1", version="3.4"), MemberHealth("h2", "https://h2", version="3.4")]
    found = judge("managed", [*well, MemberHealth("h3", "https://h3", error="refused")])
    assert found.works
    assert [problem.command for problem in found.problems] == [
        "systemctl restart luc-registry on h3, or luc host rm h3 if that host is permanently lost"
    ]
    lost = [MemberHealth(host, "", error="refused") for host in ("h2", "h3")]
    left = MemberHealth("h1", "https://h1", version="3.4", error="it follows no leader")
    found = judge("managed", [left, *lost])
    assert not found.works
    assert "luc cluster recover on h1" in found.problems[-1].command
    assert not any("node remove" in problem.command for problem in found.problems), "it would not work"
    assert "luc cluster create" in judge("managed", [lost[0]]).problems[-1].command


def test_a_member_that_answers_without_a_leader_is_a_problem() -> None:
    well = [MemberHealth(host, "", version="3.4") for host in ("h1", "h2")]
    found = judge("managed", [*well, MemberHealth("h3", "", version="3.4", error="no leader")])
    assert [problem.text for problem in found.problems] == [
        "h3 is a registry voter and cannot vote: no leader"
    ]


def test_too_few_members_are_a_problem() -> None:
    voter, learner = Seat("h1"), Seat("h2", learns=True)
    assert judge_seats([voter], 1) == judge_seats([voter, learner], 2) == []
    assert "1 of 3 voters" in judge_seats([voter, learner], 3)[0].text
    assert "only one host" in judge_seats([voter, Seat("h2", answers=False, learns=True)], 2)[0].text

"""Which hosts keep the registry, told as what happens to hosts: it is never lost on the way."""

from __future__ import annotations

from dataclasses import dataclass, field

import pytest
from hypothesis import given
from hypothesis import strategies as st

from lucos.cluster.member_plan import Do, MemberChange, Seat, majority, next_step, seats_wanted


@dataclass
class Luc:
    """Hosts, and an etcd that does what it is told; `step` carries out the next one."""

    up: set[str] = field(default_factory=set)
    gone: set[str] = field(default_factory=set)
    seats: dict[str, Seat] = field(default_factory=dict)
    sites: dict[str, str] = field(default_factory=dict)

    def begin(self, *hosts: str) -> Luc:
        self.up = set(hosts)
        self.seats = {hosts[0]: Seat(hosts[0], leads=True)}
        return self

    def step(self) -> MemberChange | None:
        seats = [replace_answer(seat, seat.host in self.up) for seat in self.seats.values()]
        step = next_step(self.up - self.gone, seats, self.gone, self.sites, {"w"})
        match step:
            case MemberChange(do=Do.ADD, host=host):
                assert not any(seat.learns for seat in seats), "etcd has one learner at most"
                self.seats[host] = Seat(host, learns=True, started=False)
            case MemberChange(do=Do.START, host=host):
                self.seats[host] = Seat(host, learns=True)
            case MemberChange(do=Do.PROMOTE, host=host):
                assert self.seats[host].started
                self.seats[host] = Seat(host)
            case MemberChange(do=Do.REMOVE, host=host):
                del self.seats[host]
        return step

    def settle(self) -> list[str]:
        """All steps until nothing is left to do."""
        steps = []
        while step := self.step():
            steps.append(f"{step.do} {step.host}")
            assert len(steps) < 60, steps
        return steps

    @property
    def voters(self) -> list[str]:
        return sorted(host for host, seat in self.seats.items() if not seat.learns)

    @property
    def works(self) -> bool:
        return len(self.up.intersection(self.voters)) >= majority(len(self.voters))


def replace_answer(seat: Seat, answers: bool) -> Seat:
    return Seat(seat.host, answers and seat.started, seat.learns, seat.started, seat.leads)


def test_three_hosts_make_three_members_one_after_the_other() -> None:
    luc = Luc().begin("h1", "h2")
    assert luc.settle() == ["add h2", "start h2"], "two votes would survive less than one"
    luc.up.add("h3")
    assert luc.settle() == ["promote h2", "add h3", "start h3", "promote h3"]
    luc.up.add("h4")
    assert luc.settle() == []
    luc.up.add("h5")
    luc.settle()
    assert luc.voters == ["h1", "h2", "h3", "h4", "h5"]


def test_a_host_that_is_only_away_keeps_its_seat() -> None:
    luc = Luc().begin("h1", "h2", "h3", "h4")
    luc.settle()
    luc.up.remove("h2")
    assert luc.settle() == []
    luc.gone.add("h2")
    assert luc.settle() == ["remove h2", "add h4", "start h4", "promote h4"]


def test_a_host_that_leaves_is_replaced_before_it_goes() -> None:
    luc = Luc().begin("h1", "h2")
    luc.gone.add("h1")
    assert luc.settle() == ["add h2", "start h2", "promote h2", "remove h1"]


def test_the_last_two_hosts_of_three_are_left_with_one_member() -> None:
    luc = Luc().begin("h1", "h2", "h3")
    luc.settle()
    luc.up.remove("h2")
    luc.gone.add("h2")
    assert luc.settle() == ["remove h2", "remove h3", "add h3", "start h3"]
    assert luc.voters == ["h1"]


def test_the_host_beside_the_only_keeper_has_the_records_also_after_it_was_away() -> None:
    luc = Luc().begin("h1", "h2")
    luc.settle()
    luc.up.remove("h2")
    assert luc.settle() == []
    luc.up.add("h3")
    assert luc.settle() == ["remove h2", "add h3", "start h3"]


def test_nobody_leaves_while_the_others_need_it() -> None:
    luc = Luc().begin("h1", "h2", "h3")
    luc.settle()
    luc.up.remove("h3")
    luc.gone.add("h2")
    assert luc.settle() == []
    luc.up.add("h3")
    luc.settle()
    assert luc.voters == ["h1"]


@pytest.mark.parametrize("lost", [True, False])
def test_a_host_that_fails_as_it_learns_is_given_up(lost: bool) -> None:
    luc = Luc().begin("h1", "h2", "h3", "h4")
    assert luc.step() == MemberChange(Do.ADD, "h2")
    if lost:
        luc.up.remove("h2")
    else:
        luc.gone.add("h2")
    luc.settle()
    assert luc.voters == ["h1", "h3", "h4"]


@pytest.mark.parametrize(
    ("sites", "seats"), [("aaaaaaa", "aaaaa"), ("aaaaabb", "aaabb"), ("aaaaabbc", "aabbc"), ("aaab", "aab")]
)
def test_members_spread_over_the_sites_that_join_later(sites: str, seats: str) -> None:
    luc = Luc(sites={f"h{number}": site for number, site in enumerate(sites, 1)}).begin("h1")
    for host in luc.sites:
        luc.up.add(host)
        luc.settle()
    assert "".join(luc.sites[host] for host in luc.voters) == seats


HOSTS = [f"h{number}" for number in range(1, 8)]
EVENTS = st.tuples(
    st.sampled_from(["up", "down", "remove", "leave", "step", "step", "step"]), st.sampled_from(HOSTS)
)


@given(st.lists(EVENTS, max_size=60), st.text("abc", min_size=len(HOSTS), max_size=len(HOSTS)))
def test_no_step_ever_costs_the_registry(events: list[tuple[str, str]], sites: str) -> None:
    """Whatever hosts do: after each step the majority that was there before is there still."""
    luc = Luc(sites=dict(zip(HOSTS, sites, strict=True))).begin("h1")
    for event, host in events:
        match event:
            case "up" if host not in luc.gone:
                luc.up.add(host)
            case "down":
                luc.up.discard(host)
            case "remove" if host not in luc.up:
                luc.gone.add(host)
            case "leave" if host in luc.up:
                luc.gone.add(host)
            case "step":
                worked = luc.works
                step = luc.step()
                assert worked or step is None
                assert luc.works or not worked, step
    if not luc.works:
        return
    luc.up |= {host for host in luc.seats if host not in luc.gone}
    luc.settle()
    hosts = luc.up - luc.gone
    if hosts:
        assert len(luc.voters) == seats_wanted(len(hosts))
        assert set(luc.voters) <= hosts


def test_a_witness_is_a_member_only_beside_two_other_hosts() -> None:
    luc = Luc().begin("x1", "w")
    assert luc.settle() == []
    luc.up.add("x2")
    assert luc.settle() == ["add x2", "start x2", "promote x2", "add w", "start w", "promote w"]
    luc.up.remove("x1")
    assert luc.settle() == []
    assert luc.works
    luc.gone.add("x1")
    assert luc.settle() == ["remove x1", "remove w"]


@given(st.integers(1, 5), st.integers(1, 5), st.randoms())
def test_two_sites_and_a_witness_survive_the_loss_of_any_one(in_a, in_b, random) -> None:
    hosts = ["w", *(f"a{n}" for n in range(1, in_a)), *(f"b{n}" for n in range(in_b))]
    random.shuffle(hosts)
    luc = Luc(sites={host: host[0] for host in ("a0", *hosts)}).begin("a0")
    for host in hosts:
        luc.up.add(host)
        luc.settle()
    assert len(luc.voters) == (5 if min(in_a, in_b) > 1 else 3)
    for site in "abw":
        luc.up = {host for host in luc.sites if host[0] != site}
        assert luc.works
        assert luc.settle() == []

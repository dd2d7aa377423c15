"""Seeded lives of a LUC that changes its keys, while hosts crash, stay off, join, leave and are removed."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, field
from itertools import count
from random import Random

import pytest
from msgspec.structs import replace

from lucos.cluster.renewal import plan
from lucos.cluster.renewal.plan import Duty, HostKeys, Kind, Renewal

AUTHORITY, MEMBERSHIP = Kind
YEAR_S = 365 * plan.DAY_S


@dataclass
class Host:
    """Its files. `registry` are the authorities of its running etcd, and `noted` its note of them."""

    accepted: dict[Kind, tuple[str, ...]]
    secrets: set[str]
    signer: str
    registry: frozenset[str] | None = None
    noted: frozenset[str] = frozenset()
    agent: Iterator[None] | None = field(default=None, repr=False)

    def holdings(self, kind: Kind) -> HostKeys:
        return HostKeys(self.accepted[kind], self.secrets, self.signer, self.registry and self.noted)


class Luc:
    """Each `yield` of an agent is a moment at which others act, or it crashes."""

    def __init__(self, random: Random) -> None:
        self.random, self.numbers = random, count(1)
        self.record, self.removals = Renewal(), dict[str, float]()
        first = Host({AUTHORITY: ("a",), MEMBERSHIP: ("m",)}, {"a", "m"}, "a", frozenset("a"))
        self.hosts, self.reported, self.stolen = {"h0": first}, {"h0": 0}, set[str]()
        self.boot("h0")

    def boot(self, name: str) -> None:
        host = self.hosts[name]
        host.registry = host.registry and frozenset(host.accepted[AUTHORITY])
        host.agent = self.agent(name, host)

    def up(self) -> dict[str, Host]:
        return {name: host for name, host in self.hosts.items() if host.agent}

    def keepers(self) -> dict[str, Host]:
        return {name: host for name, host in self.hosts.items() if host.registry}

    def write(self, read: Renewal, new: Renewal) -> bool:
        if done := self.record is read:
            self.record = new
        return done

    def agent(self, me: str, host: Host) -> Iterator[None]:
        while True:
            read = self.record
            yield
            if host.registry:
                yield from self.lead(me, host, read)
            if read.change:
                yield from self.take_part(me, host, read)
            elif host.registry and self.anybody_has(used := host.accepted[AUTHORITY][0]):
                host.secrets.add(used)

    def lead(self, me: str, host: Host, read: Renewal) -> Iterator[None]:
        due = plan.ask_what_is_due(read, self.removals, 10 * YEAR_S, 0.0)
        reported = dict(self.reported)
        yield
        if kind := plan.to_begin(due):
            new = f"{kind[0]}{next(self.numbers)}"
            if self.write(read, plan.begin(due, kind, host.accepted[kind], new, me)):
                yield
                self.keep(host, kind, new)
        elif (following := plan.advance(due, reported)) != read:
            self.write(read, following)

    def keep(self, host: Host, kind: Kind, key: str) -> None:
        if kind is MEMBERSHIP:
            host.accepted[kind] += (key,)
        if kind is MEMBERSHIP or host.registry:
            host.secrets.add(key)

    def anybody_has(self, key: str) -> bool:
        return any(key in other.secrets for other in self.up().values())

    def take_part(self, me: str, host: Host, read: Renewal) -> Iterator[None]:
        change = read.change
        assert change
        has = host.holdings(change.kind)
        match plan.duty(change, has):
            case None:
                yield
                self.reported[me] = read.number
            case Duty.FETCH if self.anybody_has(key := plan.missing(change, has)[0]):
                self.keep(host, change.kind, key)
            case Duty.FETCH if plan.is_lost(change, me, has, self.hosts, self.keepers()):
                self.write(read, plan.ask(read, change.kind))
            case Duty.WRITE:
                host.secrets -= {key for key in host.secrets if key[0] == change.wanted[0]} - {
                    *change.accepted
                }
                host.accepted[change.kind] = change.accepted
            case Duty.CERTIFY if self.anybody_has(change.wanted):
                host.signer = change.wanted
            case Duty.RESTART:
                answers = {name: keeper.agent is not None for name, keeper in self.keepers().items()}
                if plan.may_restart(me, answers, plan.awaited(read, self.reported)):
                    host.registry = frozenset(host.accepted[AUTHORITY])
                    yield
                    host.noted = frozenset(change.accepted)

    def disturb(self) -> None:
        name = self.random.choice(sorted(self.hosts))
        host, keepers = self.hosts[name], self.keepers()
        needed = [*keepers] == [name]
        donors = [keeper for keeper in keepers.values() if keeper.agent and keeper is not host]
        match self.random.choice(
            ["crash", "off", "on", "on", "ask", "join", "leave", "remove", "keep", "resign"]
        ):
            case "crash" if host.agent:
                host.agent = self.agent(name, host)
            case "off":
                host.agent = None
            case "on" if not host.agent:
                self.boot(name)
            case "ask":
                self.record = plan.ask(self.record, self.random.choice([*Kind]))
            case "join" if host.agent and host.accepted[AUTHORITY][0] in host.secrets and len(self.hosts) < 6:
                new = f"h{next(self.numbers)}"
                self.hosts[new] = Host(
                    dict(host.accepted), {*host.accepted[MEMBERSHIP]}, host.accepted[AUTHORITY][0]
                )
                self.reported[new] = 0
            case "leave" | "remove" as how if not needed:
                del self.hosts[name], self.reported[name]
                if how == "remove":
                    self.removals[name] = 1.0
                    self.stolen |= {host.signer, *host.secrets}
            case "keep" if host.agent and not host.registry and donors:
                host.secrets |= {key for key in self.random.choice(donors).secrets if key[0] == "a"}
                host.registry = frozenset(host.accepted[AUTHORITY])
            case "resign" if host.registry and not needed:
                host.registry, host.secrets = None, {key for key in host.secrets if key[0] != "a"}

    def step(self) -> None:
        if up := self.up():
            next(up[self.random.choice(sorted(up))].agent)  # type: ignore[arg-type]
        for one in self.hosts.values():
            for other in self.hosts.values():
                assert one.signer in other.accepted[AUTHORITY], "a host is locked out"
                assert one.signer in (other.registry or [one.signer]), "the registry locks a host out"
                assert one.accepted[MEMBERSHIP][0] in other.accepted[MEMBERSHIP], "a host seems dead"


def live(seed: int) -> None:
    luc = Luc(Random(seed))
    for _ in range(1500):
        if luc.random.random() < (0.3, 0.05, 0.02)[seed % 3]:
            luc.disturb()
        luc.step()
    for name in luc.hosts.keys() - luc.up().keys():
        luc.boot(name)
    for _ in range(20_000):
        if not (luc.record.change or luc.record.asked) and luc.record.removals == luc.removals:
            break
        luc.step()
    else:
        raise AssertionError(f"the change does not end: {luc.record}")
    for host in luc.hosts.values():
        assert not luc.stolen & {
            *host.accepted[AUTHORITY],
            *host.accepted[MEMBERSHIP],
            *(host.registry or ()),
        }
        assert [len(keys) for keys in host.accepted.values()] == [1, 1]


@pytest.mark.parametrize("seed", range(40))
def test_no_host_is_ever_locked_out_and_what_was_stolen_ends_up_useless(seed: int) -> None:
    live(seed)


def test_the_lives_find_a_step_that_does_not_wait_for_one_host(monkeypatch: pytest.MonkeyPatch) -> None:
    awaited = plan.awaited
    monkeypatch.setattr(plan, "awaited", lambda *state: awaited(*state)[1:])
    with pytest.raises(AssertionError, match=r"lock|dead"):
        [live(seed) for seed in range(40)]


def test_a_change_begins_anew_if_its_maker_gives_up_its_seat_before_anybody_has_the_key() -> None:
    luc = Luc(Random(0))
    luc.record = plan.begin(Renewal(), AUTHORITY, ("a",), "a9", "h1")
    luc.hosts["h1"], luc.reported["h1"] = Host({AUTHORITY: ("a",), MEMBERSHIP: ("m",)}, {"m"}, "a"), 0
    luc.boot("h1")
    for _ in range(1000):
        luc.step()
    assert not luc.record.change


def test_keys_change_by_their_age_and_not_before() -> None:
    def asked(renewal: Renewal, years: float) -> Renewal:
        return plan.ask_what_is_due(renewal, {}, 10 * YEAR_S, years * YEAR_S)

    assert asked(Renewal(), 0.9) == Renewal()
    assert asked(Renewal(), 1.1).asked == (MEMBERSHIP,)
    assert asked(replace(asked(Renewal(), 1.1), asked=()), 2.0).asked == ()
    assert asked(Renewal(membership_s=5 * YEAR_S), 5.1).asked == (AUTHORITY,)

"""Chooses the next safe change to etcd's membership.

etcd works while a majority of its voting members does. So one member changes at a time, only while that
majority answers, and a new member catches up before it votes. An even number of members survives no more
failures than the odd number below it, so there are one, three or five. A single member gets a learner, so
that the records exist twice. Members spread over the sites, so that the loss of one takes the fewest.
A witness is a member only beside two other hosts, so every quorum has a host with the CA key.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from enum import StrEnum

import msgspec


class Seat(msgspec.Struct, frozen=True):
    """A member of etcd. `answers`: it runs and follows a leader. `learns`: it has no vote yet."""

    host: str
    answers: bool = True
    learns: bool = False
    started: bool = True
    leads: bool = False
    release: tuple[int, ...] = ()


class Do(StrEnum):
    ADD = "add"  # add it as a learner
    START = "start"  # ask its host to start it
    PROMOTE = "promote"  # give it a vote
    REMOVE = "remove"  # remove it from the cluster


class MemberChange(msgspec.Struct, frozen=True):
    do: Do
    host: str


def seats_wanted(hosts: int) -> int:
    """The number of voters for a cluster of `hosts` hosts."""
    return 1 if hosts < 3 else 3 if hosts < 5 else 5


def hosts_counted(hosts: Collection[str], sites: Mapping[str, str], witnesses: Collection[str]) -> int:
    """The cluster size that decides the number of voters. Without a witness, the number of `hosts`."""
    servers = sum(host not in witnesses for host in hosts)
    if servers < 2 or servers == len(hosts):
        return servers
    by_site = Counter(sites.get(host) for host in hosts)
    # Three voters in three sites survive the loss of a site. Five do not, if one site must have three.
    lopsided = len(by_site) >= 3 and sum(min(count, 2) for count in by_site.values()) < 5
    return 3 if lopsided else len(hosts)


def majority(members: int) -> int:
    return members // 2 + 1


def next_step(
    present: Collection[str],
    seats: Sequence[Seat],
    gone: Collection[str] = (),
    sites: Mapping[str, str] | None = None,
    witnesses: Collection[str] = (),
) -> MemberChange | None:
    """The next membership change; None if none is needed or possible now.

    `present` lists the running hosts that are eligible as members. `gone` lists the hosts that left the
    cluster, running or not. A host that is only unreachable stays a member. `sites` has the site of each
    host.
    """
    voters = [seat for seat in seats if not seat.learns]
    running = sum(seat.answers for seat in voters)
    if running < majority(len(voters)):
        return None
    if len({*present, *(seat.host for seat in voters)}.difference(gone, witnesses)) < 2:
        gone = {*gone, *witnesses}
    for seat in voters:
        if not seat.answers and seat.host in gone:
            return MemberChange(Do.REMOVE, seat.host)
    all_run = running == len(voters)
    staying = {seat.host for seat in voters if seat.host not in gone}
    site_of = sites if sites and sites.keys() >= {*present, *(seat.host for seat in seats)} else {}
    wanted = seats_wanted(hosts_counted(staying.union(present).difference(gone), site_of, witnesses))
    by_site = Counter(site_of.get(host) for host in staying)

    def crowd(host: str) -> int:
        return by_site[site_of.get(host)]

    def spreads(host: str) -> bool:
        """Whether `host` should replace a voter of a site that holds a majority of the votes."""
        most = max(by_site.values(), default=0)
        return len(staying) == len(voters) == wanted and most >= majority(wanted) and crowd(host) + 1 < most

    spare = sorted(sorted(set(present).difference(gone, (seat.host for seat in seats))), key=crowd)
    if len(voters) == 1:  # the second copy must be on a host that can recover the registry
        spare.sort(key=lambda host: host in witnesses)
    for seat in seats:
        if seat.learns:
            needed = len(staying) < wanted or spreads(seat.host)
            if seat.host in gone or (len(voters) > 1 and not needed):
                return MemberChange(Do.REMOVE, seat.host)
            if seat.host not in present:
                return MemberChange(Do.REMOVE, seat.host) if spare or len(voters) > 1 else None
            return _learner_step(seat, needed and all_run)
    if spare and all_run and (len(staying) < wanted or len(voters) == 1 or spreads(spare[0])):
        return MemberChange(Do.ADD, spare[0])
    leaving = [seat for seat in voters if seat.host in gone]
    surplus = leaving or (voters if len(staying) > wanted and all_run else [])
    if not staying or not surplus or running - 1 < majority(len(voters) - 1):
        return None
    # Remove a voter of the site that has the most. Keep the oldest etcd version: without it etcd upgrades,
    # and that host cannot rejoin. Among equals the leader goes last, as its removal forces an election.
    first = max(surplus, key=lambda seat: (crowd(seat.host), seat.release, not seat.leads, seat.host))
    return MemberChange(Do.REMOVE, first.host)


def _learner_step(seat: Seat, vote: bool) -> MemberChange | None:
    """The next step for a learner. It is promoted only if its `vote` is wanted."""
    if not seat.started:
        return MemberChange(Do.START, seat.host)
    return MemberChange(Do.PROMOTE, seat.host) if seat.answers and vote else None

"""The steps in which a LUC changes its authority or its key of membership. Nothing here does IO.

All hosts first accept the new key beside the old ones, then use it, then drop the old ones. A step begins
when every host has reported the one before, so two hosts are at most one step apart and can always talk.
Keys have ids here. Their secrets go from host to host, and are never on record.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from enum import Enum, StrEnum, auto
from typing import NamedTuple

import msgspec
from msgspec.structs import replace

from lucos.model.ready import ready

DAY_S = 24 * 3600.0
CERTIFICATE_LEFT_S = 4 * 365 * DAY_S
"""A certificate with less time left is renewed. So a host may be off for that long."""
AUTHORITY_LEFT_S = 5 * 365 * DAY_S
MEMBERSHIP_AGE_S = 365 * DAY_S


class Kind(StrEnum):
    AUTHORITY = "authority"
    MEMBERSHIP = "key of membership"


class Step(StrEnum):
    ACCEPT = "hosts accept the new one"
    USE = "hosts use the new one"
    DROP = "hosts drop the old one"


class Change(msgspec.Struct, frozen=True):
    """Each host shall accept the keys `accepted`, and use the first. The host `maker` has made `wanted`.

    `certificates` are those of the authorities, as in ca.pem.
    """

    kind: Kind
    accepted: tuple[str, ...]
    wanted: str
    maker: str
    certificates: str = ""

    @property
    def step(self) -> Step:
        if self.accepted[0] != self.wanted:
            return Step.ACCEPT
        return Step.USE if len(self.accepted) > 1 else Step.DROP


@ready
class Renewal(msgspec.Struct, frozen=True):
    """The record in the registry. `number` counts the steps, and `asked` has the changes yet to begin.

    `removals` has the time of each removal of a host for which a change was asked. `membership_s` is when
    the key of membership was last asked to change, or when the record began. Times are Unix times.
    """

    number: int = 0
    change: Change | None = None
    asked: tuple[Kind, ...] = ()
    removals: dict[str, float] = {}
    membership_s: float = 0.0


def ask(renewal: Renewal, kind: Kind) -> Renewal:
    return replace(renewal, asked=tuple(one for one in Kind if one in (*renewal.asked, kind)))


def ask_what_is_due(
    renewal: Renewal, removals: Mapping[str, float], authority_ends_s: float, now_s: float
) -> Renewal:
    """Ask for the changes that removals of hosts, or the age of keys, call for."""
    if not removals.items() <= renewal.removals.items():
        renewal = replace(ask(renewal, Kind.AUTHORITY), removals=dict(removals), membership_s=now_s)
    if renewal.change or renewal.asked:
        return renewal
    if now_s > authority_ends_s - AUTHORITY_LEFT_S:
        renewal = ask(renewal, Kind.AUTHORITY)
    if now_s > renewal.membership_s + MEMBERSHIP_AGE_S:
        renewal = replace(ask(renewal, Kind.MEMBERSHIP), membership_s=now_s)
    return renewal


def to_begin(renewal: Renewal) -> Kind | None:
    """The change that may begin now. It replaces one of its kind that is under way."""
    if renewal.change and renewal.change.kind in renewal.asked:
        return renewal.change.kind
    return None if renewal.change else next(iter(renewal.asked), None)


def begin(renewal: Renewal, kind: Kind, own: tuple[str, ...], new: str, maker: str) -> Renewal:
    """Begin the change to the key `new`. `own` are the keys that its maker accepts.

    The key of membership changes after the authority, when a host that is shut out cannot fetch the new one.
    """
    if kind is Kind.AUTHORITY:
        renewal = ask(renewal, Kind.MEMBERSHIP)
    if (old := renewal.change) is not None:
        # No host uses a key whose first step has not ended.
        own = tuple(key for key in old.accepted if key != old.wanted or old.step is not Step.ACCEPT)
    asked = tuple(other for other in renewal.asked if other is not kind)
    return replace(
        renewal, number=renewal.number + 1, change=Change(kind, (*own, new), new, maker), asked=asked
    )


def awaited(renewal: Renewal, reported: Mapping[str, int]) -> list[str]:
    """The hosts that hold the step up. `reported` has the last step of every host of the LUC."""
    return sorted(host for host, number in reported.items() if renewal.change and number != renewal.number)


def advance(renewal: Renewal, reported: Mapping[str, int]) -> Renewal:
    """The next step if all hosts have done this one, else the same."""
    change = renewal.change
    if change is None or not reported or awaited(renewal, reported):
        return renewal
    if change.step is Step.DROP:
        return replace(renewal, change=None)
    others = tuple(key for key in change.accepted if key != change.wanted and change.step is Step.ACCEPT)
    following = replace(change, accepted=(change.wanted, *others))
    return replace(renewal, number=renewal.number + 1, change=following)


class Holdings(NamedTuple):
    """What a host has of one kind of key. It uses the first of `accepted`.

    For the authority: `signer` has signed its certificate, and `registry` are those that its member of etcd
    accepts, or None without a member.
    """

    accepted: tuple[str, ...]
    secrets: Collection[str]
    signer: str = ""
    registry: frozenset[str] | None = None


class Duty(Enum):
    FETCH = auto()
    WRITE = auto()
    CERTIFY = auto()
    RESTART = auto()


def missing(change: Change, has: Holdings) -> list[str]:
    """The secrets that a host needs and lacks. Only members of the registry get that of an authority."""
    if change.kind is Kind.MEMBERSHIP:
        return [key for key in change.accepted if key not in has.secrets]
    return [] if has.registry is None or change.wanted in has.secrets else [change.wanted]


def duty(change: Change, has: Holdings) -> Duty | None:
    """What a host does next for this step. With None it may report the step."""
    if missing(change, has):
        return Duty.FETCH
    if has.accepted != change.accepted:
        return Duty.WRITE
    if change.kind is Kind.MEMBERSHIP:
        return None
    if change.step is not Step.ACCEPT and has.signer != change.wanted:
        return Duty.CERTIFY
    # etcd reads its certificate at each connection, but the authorities only when it starts.
    if change.step is not Step.USE and has.registry not in (None, frozenset(change.accepted)):
        return Duty.RESTART
    return None


def is_lost(change: Change, me: str, has: Holdings, hosts: Collection[str], keepers: Collection[str]) -> bool:
    """Whether a host that could fetch a secret from nobody shall ask for the change anew.

    A host deletes the authority's key when it no longer is one of the registry's `keepers`.
    """
    deleted = change.kind is Kind.AUTHORITY and change.maker not in keepers
    return bool(missing(change, has)) and (change.maker == me or change.maker not in hosts or deleted)


def may_restart(me: str, answers: Mapping[str, bool], waiting: Collection[str]) -> bool:
    """Members of etcd restart in the order of their names, and only while all that vote answer."""
    return all(answers.values()) and not any(member < me for member in answers if member in waiting)

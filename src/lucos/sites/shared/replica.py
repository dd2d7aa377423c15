"""Decides which changes of the shared settings a cell accepts. Sans-IO.

A cell trusts no other cell, only the users in its own copy. A change signs its parent, so the primary can
neither forge, replay nor reorder changes. A change also signs its result. So the change of a known admin
vouches for all entries, and lets a cell skip compacted changes or leave a history that has lost.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Generator, Iterator, Mapping
from contextlib import suppress
from itertools import pairwise
from typing import Annotated

import msgspec
from msgspec.structs import replace

from lucos.access.records import Group, User
from lucos.access.signatures import Signatory, verify
from lucos.api.web import Role
from lucos.common.errors import Forbidden, Refused, Stale
from lucos.sites.shared.entries import (
    GROUPS,
    TOKEN,
    USER,
    access_in,
    admin_keys,
    check_readable,
    credential_names,
    entry,
    removed_cells_in,
)
from lucos.sites.shared.log import (
    CHANGES_BYTES_MAX,
    CHANGES_MAX,
    PURPOSE,
    Entries,
    Log,
    Position,
    Signed,
    check_size,
    digest_of,
    edited,
    size_bytes,
)

SKEW_MAX_S = 300.0
BACKDATED_MAX_S = 30 * 86_400.0
"""How long after its expiry a credential's changes can still arrive. The time of a cut does not count."""
LOST_MAX = 100
USER_BYTES_MAX = 512
_SELF_SERVICE = ("password_hash", "public_key", "stamp", "totp_secret")

Horizons = Mapping[str, float]
"""When this cell was last in sync with each other cell: see `horizon`."""


class Copy(msgspec.Struct, frozen=True):
    """A cell's copy of the shared settings. Only `log` leaves the cell.

    `revoked`: the keys of users and tokens that have no rights in this cell.
    `lost`: changes that this cell had applied, and that the current history lacks.
    `troubles`: why this cell lags, by subject.
    """

    log: Log
    revoked: tuple[str, ...] = ()
    lost: tuple[str, ...] = ()
    troubles: dict[str, str] = {}


class Offer(msgspec.Struct, frozen=True):
    """What a cell has beyond the asking cell's head. Without `base`, the changes continue from that head."""

    head: Position
    changes: Annotated[tuple[Signed, ...], msgspec.Meta(max_length=CHANGES_MAX)] = ()
    base: Entries | None = None
    grants: Annotated[tuple[Signed, ...], msgspec.Meta(max_length=CHANGES_MAX)] = ()


def offer_for(log: Log, known: Position) -> Offer:
    if log.head <= known:
        return Offer(log.head)
    if count := log.count_through(known.id):
        return Offer(log.head, log.changes[count:])
    return Offer(log.head, log.changes, log.base, log.grants)


def is_grant(signed: Signed) -> bool:
    """Whether the change writes a user or a token with the role admin."""
    try:
        access = access_in(edited({}, signed.change.edits))
    except Refused:  # a later change has repaired it
        return False
    roles = [it.role for it in access.users.values()] + [it.role for it in access.tokens.values()]
    return Role.GOVERN in roles


def order(copy: Copy, signed: Signed, cell: str, now_s: float) -> Copy:
    """Append a change in `cell`, which is the primary or becomes the primary by this change."""
    log, change = copy.log, signed.change
    if log.count_through(signed.position.id):
        return copy
    if change.parent != log.head.id or signed.position.primary != cell or signed.position <= log.head:
        raise Stale("the shared settings have changed meanwhile", hint="repeat the command")
    if abs(change.time_s - now_s) > SKEW_MAX_S:
        why = f"the clock of this host differs from the clock in {cell} by {abs(change.time_s - now_s):.0f} s"
        raise Refused(why, hint="set the clocks: timedatectl set-ntp true")
    after = edited(log.entries, change.edits)
    if _check(signed, log.changes[-1], log.entries, after, copy.revoked, now_s):
        _check_admin_remains(after, copy.revoked, now_s)
    if cell in removed_cells_in(edited({}, change.edits)).values():
        raise primary_stays(cell)
    return adopt(copy, Log(log.base, (*log.changes, signed)))


def primary_stays(cell: str) -> Refused:
    return Refused(f"{cell} is the primary site", hint="first run luc site promote in another site")


def follow(
    copy: Copy, offer: Offer, orderers: Collection[str], now_s: float, horizons_s: Horizons | None = None
) -> tuple[Copy, str]:
    """Accept as much of an offer as can be verified. Also returns why the rest was rejected."""
    return next(filter(None, follow_in_steps(copy, offer, orderers, now_s, horizons_s or {})))


def follow_in_steps(
    copy: Copy, offer: Offer, orderers: Collection[str], now_s: float, horizons_s: Horizons
) -> Iterator[tuple[Copy, str] | None]:
    """Yield None before each change, then the result of `follow`. The largest offer takes seconds."""
    # The primary would have introduced a cell that this cell does not know.
    unknown_s = horizons_s.get(copy.log.head.primary, now_s)
    horizons_s = defaultdict(lambda: unknown_s, horizons_s)
    theirs, accepted, why = offered_log(copy.log, offer), None, ""
    if theirs and theirs.head > copy.log.head:
        accepted, why = yield from _verified(copy, theirs, orderers, horizons_s)
    elif theirs and not copy.log.includes(theirs.head):
        accepted = yield from _overruling(copy, theirs, horizons_s)
    yield adopt(copy, accepted) if accepted else copy, why


def _verified(
    copy: Copy, theirs: Log, orderers: Collection[str], horizons_s: Horizons
) -> Generator[None, None, tuple[Log | None, str]]:
    """The part of a later log that `copy` accepts, and why the rest is rejected.

    A trailing change by a non-admin counts only if its primary is among `orderers`. Otherwise any cell could
    fork the history with a viewer's password.
    """
    last, known, revoked = copy.log.changes[-1], copy.log.entries, copy.revoked
    grants, granted = list[Signed](), last.position
    for signed in theirs.grants:
        yield None
        with suppress(Refused):
            if granted < signed.position < theirs.changes[0].position:
                horizon_s = horizons_s[signed.position.primary]
                if _signatory(signed, known, revoked, horizon_s).role == Role.GOVERN:
                    known, granted = edited(known, signed.change.edits), signed.position
                    grants.append(signed)
    entries, accepted, why = theirs.base, 0, ""
    for count, signed in enumerate(theirs.changes, 1):
        yield None
        entries = edited(entries, signed.change.edits)
        if signed.position <= last.position:
            continue
        try:
            by_admin = _check(signed, last, known, entries, revoked, horizons_s[signed.position.primary])
        except Refused as error:
            why = why or f"change {signed.position.number} is rejected: {error.message}"
            continue
        last, known, why = signed, entries, ""
        revoked = tuple(key for key in revoked if key in entries)
        if by_admin or signed.position.primary in orderers:
            accepted = count
    return Log(theirs.base, theirs.changes[:accepted], (*grants,)) if accepted else None, why


def _overruling(copy: Copy, theirs: Log, horizons_s: Horizons) -> Generator[None, None, Log | None]:
    """A forked log with an earlier head, if it has revoked the signers of this cell's side of the fork.

    Its cells can never accept that side, so this cell yields. Credentials that this side has changed do not
    count: a thief must not undo the promotion that has revoked the stolen token.
    """
    own = copy.log
    if not (shared := own.count_shared(theirs)):
        return None
    fork, any_time = Log(own.base, own.changes[:shared]), defaultdict[str, float](float)
    changed = {key for each in own.changes[shared:] for key in each.change.edits}
    rival, _ = yield from _verified(Copy(fork, (*copy.revoked, *changed)), theirs, (), horizons_s)
    if not rival or own.includes(rival.head):
        return None
    was_valid, _ = yield from _verified(Copy(fork), own, (), any_time)
    is_valid, _ = yield from _verified(Copy(rival), own, (), any_time)
    return rival if was_valid and not is_valid else None


def offered_log(own: Log, offer: Offer) -> Log | None:
    """The offering cell's log. None if the offer is empty, or continues a change that `own` lacks."""
    if not offer.changes:
        return None
    if any(child.change.parent != parent.position.id for parent, child in pairwise(offer.changes)):
        raise Refused("the offered changes do not form a chain")
    if offer.base is not None:
        return Log(offer.base, offer.changes, offer.grants)
    count = own.count_through(offer.changes[0].change.parent)
    return Log(own.base, own.changes[:count] + offer.changes) if count else None


def adopt(copy: Copy, log: Log) -> Copy:
    """Switch to another log without checking signatures.

    A credential that would regain rights by a lost change is revoked in this cell.
    """
    if size_bytes(log.changes[-1]) > CHANGES_BYTES_MAX:
        raise Refused(f"a change of the shared settings has at most {CHANGES_BYTES_MAX >> 10} KiB")
    own = copy.log
    kept = own.count_shared(log)
    lost = own.changes[kept:]
    lines = [f"change {each.position.number} of {each.position.primary}: {each.change.text}" for each in lost]
    if not kept:
        lines.append(f"possibly changes before {lost[0].position.number}, which are no longer on record")
    revoked = {*copy.revoked} | _deleted_credentials(lost) | {*_reinstated_users(own, kept, log.entries)}
    revoked |= {*_reinstated_members(own, kept, log.entries)}
    revoked -= _deleted_credentials([each for each in log.changes if each.position > own.head])
    earlier = (each for each in own.changes[:kept] if each.position < log.changes[0].position)
    grants = {each.position: each for each in (*own.grants, *filter(is_grant, earlier), *log.grants)}
    log = Log(log.base, log.changes, tuple(grants[at] for at in sorted(grants))).compacted(is_grant)
    check_size(log.base)
    revoked &= log.entries.keys()
    return replace(copy, log=log, revoked=tuple(sorted(revoked)), lost=(*copy.lost, *lines)[-LOST_MAX:])


def _deleted_credentials(changes: Collection[Signed]) -> set[str]:
    edits = (edit for each in changes for edit in each.change.edits.items())
    return {key for key, value in edits if value is None and key.startswith((USER, TOKEN))}


def _reinstated_users(own: Log, kept: int, after: Entries) -> Iterator[str]:
    """The keys of users whose demotion or password change is among the changes from index `kept` on."""
    before = Log(own.base, own.changes[:kept]).entries
    for key in {key for each in own.changes[kept:] for key in each.change.edits if key.startswith(USER)}:
        old, lost, new = (entry(entries, key, User) for entries in (before, own.entries, after))
        if old and lost and new:
            has_old_password = new.password_hash == old.password_hash not in ("", lost.password_hash)
            if has_old_password or (new.role == old.role and lost.role not in (old.role, Role.GOVERN)):
                yield key


def _reinstated_members(own: Log, kept: int, after: Entries) -> Iterator[str]:
    """The keys of users and tokens whose removal from a group is among the changes from index `kept` on."""
    for key in {key for each in own.changes[kept:] for key in each.change.edits if key.startswith(GROUPS)}:
        states = Log(own.base, own.changes[:kept]).entries, own.entries, after
        old, lost, new = ({*(entry(entries, key, Group) or Group()).members} for entries in states)
        yield from (each for each, name in credential_names(after).items() if name in (old - lost) & new)


def _signatory(signed: Signed, entries: Entries, revoked: Collection[str], horizon_s: float) -> Signatory:
    if signed.proof is None:
        raise Refused("the change has no signature")
    at_s = max(signed.change.time_s, horizon_s - BACKDATED_MAX_S)
    return verify(access_in(entries, revoked), signed.proof, PURPOSE, signed.payload.encode(), at_s)


def _check(
    signed: Signed, last: Signed, before: Entries, after: Entries, revoked: Collection[str], horizon_s: float
) -> bool:
    """Raise `Refused` unless the change may lead from `before` to `after`. True if an admin signed."""
    change = signed.change
    if change.result != digest_of(after):
        raise Refused("the signature does not cover these settings")
    who = _signatory(signed, before, revoked, horizon_s)
    check_size(after)
    check_readable({key: value for key, value in after.items() if before.get(key) != value})
    if who.role == Role.GOVERN:
        return True
    expected = (last.position.id, last.change.number + 1, last.change.terms)
    if (change.parent, change.number, change.terms) != expected or after != edited(before, change.edits):
        raise Forbidden(f"the change does not continue this site's history, and {who.name} is no admin")
    key = USER + who.name
    old, new = entry(before, key, User), entry(after, key, User)
    if (
        who.token
        or change.edits.keys() != {key}
        or not (old and new)
        or new != replace(old, **{field: getattr(new, field) for field in _SELF_SERVICE})
        or len(after[key]) > USER_BYTES_MAX
    ):
        raise Forbidden(f"{who.name} is no admin of all sites", hint="ask an admin")
    return False


def _check_admin_remains(entries: Entries, revoked: Collection[str], now_s: float) -> None:
    if not admin_keys(access_in(entries, revoked), now_s):
        why = "no admin would be left who can change the shared settings"
        raise Refused(why, hint="first make another one: luc token create NAME --role admin")

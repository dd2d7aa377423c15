"""The shared settings as a bounded hash chain of changes. Sans-IO."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import cached_property
from hashlib import sha256
from typing import Annotated, NamedTuple

import msgspec
from msgspec import Meta

from lucos.api.auth.signing import Proof, Signer
from lucos.common.errors import Refused

PURPOSE = "shared settings"
CHANGES_MAX = 200
TERMS_MAX = 16
TEXT_MAX = 200
# Together below the 1.5 MiB that etcd takes in one request.
CHANGES_BYTES_MAX = 256 * 1024
GRANTS_BYTES_MAX = 64 * 1024
ENTRIES_BYTES_MAX = 896 * 1024

Entries = dict[str, str]
"""JSON values by key. A cell keeps and relays the keys of later releases."""
Edits = dict[str, str | None]
"""None deletes an entry."""


class Term(NamedTuple):
    """`primary` orders the changes from the number `first` on."""

    epoch: int
    primary: str
    first: int


class Position(NamedTuple):
    """The greater position wins. Names decide between two cells that were promoted to the same epoch."""

    epoch: int
    primary: str
    number: int
    id: str

    @property
    def promotion(self) -> str:
        """Identifies the last promotion; empty under the first primary."""
        return f"{self.epoch} {self.primary}" if self.epoch > 1 else ""


START = Position(0, "", 0, "")
"""Before all changes."""


class Change(msgspec.Struct, frozen=True, omit_defaults=True):
    """`parent` is the id of the previous change. `result` is the digest of all entries after the edits."""

    number: int
    parent: str
    terms: Annotated[tuple[Term, ...], Meta(min_length=1, max_length=TERMS_MAX)]
    edits: Edits
    result: str
    time_s: float
    text: Annotated[str, Meta(max_length=TEXT_MAX)]
    endorsement: object = None
    """See `endorsements`. Untyped, as a cell with release 0.4.0 orders and relays any value."""


class Signed(msgspec.Struct, frozen=True, dict=True):
    """A `Change` as the text that was signed. Only the first change has no proof."""

    payload: str
    proof: Proof | None = None

    @cached_property
    def change(self) -> Change:
        try:
            return msgspec.json.decode(self.payload, type=Change)
        except msgspec.MsgspecError as error:
            raise Refused(f"a change of the shared settings cannot be read: {error}") from None

    @cached_property
    def position(self) -> Position:
        epoch, primary, _ = self.change.terms[-1]
        return Position(epoch, primary, self.change.number, sha256(self.payload.encode()).hexdigest())


class Log(msgspec.Struct, frozen=True, dict=True):
    """The latest `changes`, and the entries before these changes.

    `grants` are earlier changes that made admins. They lead a lagging cell to the signers of `changes`.
    """

    base: Entries
    changes: Annotated[tuple[Signed, ...], Meta(min_length=1, max_length=CHANGES_MAX)]
    grants: tuple[Signed, ...] = ()

    @property
    def head(self) -> Position:
        return self.changes[-1].position

    @cached_property
    def entries(self) -> Entries:
        return edited(self.base, {k: v for each in self.changes for k, v in each.change.edits.items()})

    def count_through(self, change_id: str) -> int:
        """The number of kept changes up to and including this change; 0 if the change is not among them."""
        return next((at for at, each in enumerate(self.changes, 1) if each.position.id == change_id), 0)

    def includes(self, position: Position) -> bool:
        """Whether a change is in this history. For a compacted change, its term decides."""
        if position.number >= self.changes[0].position.number:
            return bool(self.count_through(position.id))
        terms = [term for term in self.changes[-1].change.terms if term.first <= position.number]
        return bool(terms) and terms[-1][:2] == position[:2]

    def count_shared(self, other: Log) -> int:
        """The number of kept changes that are in both histories."""
        counts = range(len(self.changes), 0, -1)
        return next((count for count in counts if other.includes(self.changes[count - 1].position)), 0)

    def compacted(self, is_grant: Callable[[Signed], bool]) -> Log:
        kept = _latest(self.changes, CHANGES_BYTES_MAX)
        dropped = self.changes[: len(self.changes) - len(kept)]
        grants = _latest((*self.grants, *filter(is_grant, dropped)), GRANTS_BYTES_MAX)
        return Log(Log(self.base, dropped).entries, kept, grants)

    def propose(
        self,
        after: Entries,
        text: str,
        signer: Signer,
        now_s: float,
        promote: str = "",
        endorsement: object = None,
    ) -> Signed:
        """Sign the next change. With `promote`, the change makes that cell the primary."""
        head, terms = self.head, self.changes[-1].change.terms
        if promote:
            terms = (*terms, Term(head.epoch + 1, promote, head.number + 1))[-TERMS_MAX:]
        edits = edits_between(self.entries, after)
        change = Change(
            head.number + 1, head.id, terms, edits, digest_of(after), now_s, text[:TEXT_MAX], endorsement
        )
        payload = msgspec.json.encode(change)
        return Signed(payload.decode(), signer.sign(PURPOSE, payload))


def _latest(changes: tuple[Signed, ...], bytes_max: int) -> tuple[Signed, ...]:
    sizes_bytes = [size_bytes(each) for each in changes]
    cut = max(0, len(changes) - CHANGES_MAX)
    while sum(sizes_bytes[cut:]) > bytes_max:
        cut += 1
    return changes[cut:]


def first_log(entries: Entries, primary: str, now_s: float) -> Log:
    check_size(entries)
    change = Change(1, "", (Term(1, primary, 1),), {}, digest_of(entries), now_s, "the first join")
    return Log(entries, (Signed(msgspec.json.encode(change).decode()),))


def edited(entries: Entries, edits: Mapping[str, str | None]) -> Entries:
    return {key: value for key, value in {**entries, **edits}.items() if value is not None}


def edits_between(before: Entries, after: Entries) -> Edits:
    return {key: after.get(key) for key in sorted({*before, *after}) if before.get(key) != after.get(key)}


def digest_of(entries: Entries) -> str:
    return sha256(msgspec.json.encode(sorted(entries.items()))).hexdigest()


def size_bytes(value: object) -> int:
    return len(msgspec.json.encode(value))


def check_size(entries: Entries) -> None:
    if size_bytes(entries) > ENTRIES_BYTES_MAX:
        why = f"the shared settings would exceed {ENTRIES_BYTES_MAX >> 10} KiB"
        raise Refused(why, hint="remove unused tokens, users or quotas")

"""The Registry port on an etcd cluster, for hosts on several machines.

A record K is four etcd keys, which are read and written together in transactions:

    luc/record/K          its value; its version is etcd's, counted from the key's creation
    luc/holder/K          the holder of its lease
    luc/holder/K\\0lasts   the length of the lease, in seconds from the last write of these two keys
    luc/epoch/K           written each time the lease is taken, so that this key's version is the epoch

A holder renews its lease by writing its two keys again, which goes through consensus. The lease expires when
the keys are older than its length. Any reader can tell their age from their revision (`revisions`), and
deletes expired ones. An idle agent polls the latest revision from the nearest member, which needs no leader
for that.

The keys are attached to an etcd lease, which expires later and only cleans up. It is never kept alive: a
keep-alive reaches only the leader, and a leader that hung and was replaced then revokes leases that were
renewed since (etcd issue 15247). A holder key without `lasts`, from an earlier release, ends with its lease.

A write that gets no answer is sent again, and takes effect at most once. For that it leaves a receipt:

    luc/receipt/R         the write with the random name R has run, at this key's revision
    luc/receipt/R-        its conditions did not hold

A copy of the write that finds the receipt does nothing. Its sender then reads the record as it was at that
revision, which is the answer that was lost. Receipts end with an etcd lease, and etcd refuses later copies.
"""

from __future__ import annotations

import asyncio
import math
import secrets
import ssl
import time
import zlib
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from threading import Event, Thread
from typing import Any

import msgspec

from lucos.actors.message import Message
from lucos.actors.ports import (
    Record,
    RecordChange,
    RegistryChanged,
    RegistryDelete,
    RegistryGet,
    RegistryLease,
    RegistryPut,
    RegistryReply,
    RegistryWatch,
)
from lucos.actors.real.etcd.client import EtcdClient, EtcdFailed, LeaseUnknown
from lucos.actors.real.etcd.listings import KeyValue, Listings, Reads, merged
from lucos.actors.real.etcd.revisions import Revisions
from lucos.actors.real.etcd.watch import watch
from lucos.actors.real.threaded_registry import Deliver, ThreadedRegistry
from lucos.actors.records import Request, lease_of
from lucos.model.ready import ready

CONNECTIONS = 4
# Ask for the revision once between two renewals of a host's lease.
HEAR_S = 1.25
# An etcd lease is reused for REUSE_S, and expires SPARE_S later than needed.
REUSE_S, SPARE_S = 60.0, 10.0
# etcd allows 128 operations in a transaction.
ENDED_AT_ONCE = 100
LASTS = b"\0lasts"
RECORD, HOLDER, EPOCH = _SPACES = ("luc/record/", "luc/holder/", "luc/epoch/")
RECEIPT = "luc/receipt/"


# The largest value in one request. etcd's own limit is 1.5 MiB.
VALUE_BYTES_MAX = 1_500_000
_PACKED = b"\0zlib\0"


def packed(key: str, value: bytes) -> bytes:
    """The value itself if it fits into etcd, else compressed. Raises `EtcdFailed` if that is too large."""
    if len(value) <= VALUE_BYTES_MAX:
        return value
    small = _PACKED + zlib.compress(value, 1)
    if len(small) > VALUE_BYTES_MAX:
        raise EtcdFailed(f"too large: {key} has {len(small):,} bytes, and one may have {VALUE_BYTES_MAX:,}")
    return small


def unpacked(value: bytes) -> bytes:
    return zlib.decompress(value[len(_PACKED) :]) if value.startswith(_PACKED) else value


class EtcdRegistry(ThreadedRegistry):
    """`endpoints` are the members' client URLs, the nearest first; `tls` is for those with https.

    The caller may change that list later, as members come and go.

    Reads see every write that was answered before, through any member. If a member does not answer, the next
    one is asked. A write that no member answers in time ends with an `error`, and may have taken effect.
    """

    def __init__(self, endpoints: Sequence[str], tls: ssl.SSLContext | None, deliver: Deliver) -> None:
        revisions, shared = Revisions(), _Shared(Listings())
        connections = [EtcdRecords(EtcdClient(endpoints, tls), revisions, shared) for _ in range(CONNECTIONS)]
        super().__init__(connections, deliver)
        self._over = Event()
        listening = EtcdRecords(EtcdClient(endpoints, tls), revisions), revisions, self._over
        self._listener = Thread(target=_listen, args=listening, name="revisions", daemon=True)
        self._listener.start()
        self._watch = partial(watch, endpoints, tls)
        self._watches: dict[str, asyncio.Task[None]] = {}  # by watcher

    def receive(self, message: Message, sender: str) -> None:
        if not isinstance(message, RegistryWatch):
            super().receive(message, sender)
            return
        if former := self._watches.pop(sender, None):
            former.cancel()
        if ranges := [_range(RECORD, prefix) for prefix in message.prefixes]:
            changed = partial(self._deliver, sender, RegistryChanged())
            self._watches[sender] = asyncio.create_task(self._watch(ranges, changed))

    async def close(self) -> None:
        for task in self._watches.values():
            task.cancel()
        self._over.set()
        await super().close()
        self._listener.join()


# --- etcd's messages, as far as they matter here ---------------------------------------------------


class _Header(msgspec.Struct, frozen=True):
    cluster_id: int = 0
    revision: int = 0


class _Range(msgspec.Struct, frozen=True):
    kvs: tuple[KeyValue, ...] = ()
    count: int = 0


@ready
class _Heard(msgspec.Struct, frozen=True):
    header: _Header


class _Response(msgspec.Struct, frozen=True):
    response_range: _Range = _Range()
    response_txn: _Txn | None = None


class _Txn(msgspec.Struct, frozen=True):
    succeeded: bool = False
    responses: tuple[_Response, ...] = ()
    header: _Header = _Header()


ready(_Txn)  # a recursive type, for which a decorator would run too early


@ready
class _Grant(msgspec.Struct, frozen=True):
    header: _Header
    ID: int


@dataclass
class _Shared:
    """What an agent's connections share. `grant` is the newest etcd lease, with the end of its use."""

    listings: Listings | None = None
    grant: tuple[_Grant, float] | None = None


Json = dict[str, Any]


def _compare(space: str, key: str, target: str, field: str, value: object, result: str = "EQUAL") -> Json:
    return {"key": _key(space, key), "target": target, "result": result, field: value}


def _key(space: str, key: str) -> bytes:
    return (space + key).encode()


def _read(key: str, revision: int = 0) -> list[Json]:
    """The reads of a record's keys at `revision` (0: latest). The holder's range includes its `LASTS` key."""
    reads: list[Json] = [
        {"request_range": {"key": _key(space, key), "revision": revision}} for space in _SPACES
    ]
    reads[_SPACES.index(HOLDER)]["request_range"]["range_end"] = _key(HOLDER, key) + b"\x01"
    return reads


def _range(space: str, prefix: str) -> Json:
    start = _key(space, prefix)
    # UTF-8 has no byte 255, so the last byte can be incremented.
    return {"key": start, "range_end": start[:-1] + bytes([start[-1] + 1])}


def _ranges(prefix: str, **options: int) -> list[Json]:
    return [{"request_range": _range(space, prefix) | options} for space in _SPACES]


def _put(space: str, key: str, value: bytes = b"", lease: int = 0) -> Json:
    return {"request_put": {"key": _key(space, key), "value": value, "lease": lease}}


def _delete(space: str, key: str) -> Json:
    return {"request_delete_range": {"key": _key(space, key)}}


def _unless(otherwise: Json) -> list[Json]:
    return [{"request_txn": otherwise}]


def _with_receipt(txn: Json, name: str, grant: _Grant) -> Json:
    """Wrap `txn` so that it runs at most once. If the receipt exists, the wrapper only reads the receipt."""

    def noting_refusal(part: Json) -> Json:
        if nested := part["failure"][0].get("request_txn"):
            return part | {"failure": _unless(noting_refusal(nested))}
        return part | {"failure": [_put(RECEIPT, f"{name}-", lease=grant.ID), *part["failure"]]}

    return {
        "compare": [_compare(RECEIPT, name, "VERSION", "version", 0)],
        # etcd holds a transaction to its quota only if a put is not nested (`costTxn` in its `quota.go`).
        "success": [_put(RECEIPT, name, lease=grant.ID), {"request_txn": noting_refusal(txn)}],
        "failure": [{"request_range": _range(RECEIPT, name)}],
    }


def _outcome(done: _Txn) -> tuple[bool, Reads]:
    """Whether one of the conditions held, and what was read."""
    while not done.succeeded and done.responses and done.responses[0].response_txn is not None:
        done = done.responses[0].response_txn
    return done.succeeded, [response.response_range.kvs for response in done.responses[-len(_SPACES) :]]


def _records(read: Reads) -> tuple[Record, ...]:
    records, holders, epochs = read
    holder = {held.key.removeprefix(HOLDER.encode()): held.value.decode() for held in holders}
    epoch = {taken.key.removeprefix(EPOCH.encode()): taken.version for taken in epochs}
    found = ((kv.key.removeprefix(RECORD.encode()), kv) for kv in records)
    return tuple(
        Record(key.decode(), unpacked(kv.value), kv.version, holder.get(key, ""), epoch.get(key, 0))
        for key, kv in found
    )


class EtcdRecords:
    """The registry over one etcd connection, for one thread. Several can share their `revisions`."""

    def __init__(
        self, client: EtcdClient, revisions: Revisions | None = None, shared: _Shared | None = None
    ) -> None:
        self._shared = shared or _Shared()
        self._client = client
        self._revisions = revisions or Revisions()
        self._grant: _Grant | None = None
        self._grant_until_s = 0.0
        self._attached: set[str] = set()  # records whose holder keys are attached to `_grant`

    def answer(self, request: Request, until_s: float) -> RegistryReply:
        try:
            match request:
                case RegistryGet():
                    ok, records = True, self._get(request, until_s)
                case RegistryPut():
                    ok, records = self._write(request.key, _putting(request), until_s, lease_of(request))
                case RegistryDelete():
                    ok, records = self._write(request.key, _deleting(request), until_s)
                case RegistryLease():
                    ok, records = self._lease(request, until_s)
            return RegistryReply(request.call_id, ok, records)
        except EtcdFailed as error:
            return RegistryReply(request.call_id, False, error=f"etcd: {error}")

    def hear(self) -> None:
        """Ask any member for the latest revision, and record it. Failures are ignored."""
        question, until_s = {"key": _key("", "luc"), "serializable": True}, time.monotonic() + HEAR_S
        with suppress(EtcdFailed):
            answer = self._client.ask("/v3/kv/range", question, _Heard, until_s, again=True)
            self._revisions.heard(answer.header.cluster_id, answer.header.revision, time.monotonic())

    def close(self) -> None:
        self._client.close()

    def _write(
        self, key: str, txn: Json, until_s: float, lease: RegistryLease | None = None
    ) -> tuple[bool, tuple[Record, ...]]:
        """Run `txn` once, and take `lease` with it. Return whether a condition held, and the record."""

        def attempt() -> tuple[bool, Reads]:
            if lease is None:
                return self._once(key, txn, self._any_grant(0.0, until_s), until_s)
            grant = self._any_grant(lease.ttl_s, until_s)
            writes = [*_lasting(lease, grant), _put(EPOCH, key), *txn["success"]]
            ok, read = self._once(key, txn | {"success": writes}, grant, until_s)
            if ok:
                self._attached.add(key)
            return ok, read

        try:
            ok, read = attempt()
        except LeaseUnknown:  # this host was suspended, or the registry was recovered
            self._grant = self._shared.grant = None
            ok, read = attempt()
        return ok, _records(read)

    def _once(self, key: str, txn: Json, grant: _Grant, until_s: float) -> tuple[bool, Reads]:
        done = self._send(_with_receipt(txn, secrets.token_hex(12), grant), until_s)
        if ran := done.responses[-1].response_txn:
            return _outcome(ran)
        receipt, *refused = done.responses[-1].response_range.kvs
        return not refused, self._carry_out({"success": _read(key, receipt.mod_revision)}, until_s)[1]

    def _carry_out(self, txn: Json, until_s: float) -> tuple[bool, Reads]:
        return _outcome(self._send(txn, until_s))

    def _send(self, txn: Json, until_s: float) -> _Txn:
        """Send a transaction with retries. It may run several times."""
        latest = self._revisions.latest
        done = self._client.ask("/v3/kv/txn", txn, _Txn, until_s, again=True)
        self._revisions.heard(done.header.cluster_id, done.header.revision, time.monotonic(), latest)
        return done

    def _get(self, request: RegistryGet, until_s: float) -> tuple[Record, ...]:
        read = self._list(request, until_s)
        if self._end(read, until_s):
            read = self._list(request, until_s)
        return _records(read)

    def _list(self, request: RegistryGet, until_s: float) -> Reads:
        listings, history = self._shared.listings, self._revisions.history
        if listings is None or request.exact or request.keys_only or request.also:
            return self._list_all(request, until_s)
        known = listings.get(history, request.prefix)
        read = known and self._list_changes(request.prefix, known, until_s)
        if not read or history != self._revisions.history:
            read = self._list_all(request, until_s)
        listings.keep(history, request.prefix, read)
        return read

    def _list_all(self, request: RegistryGet, until_s: float) -> Reads:
        ranges: list[Json] = []
        for prefix in (request.prefix, *request.also):
            ranges += _read(prefix) if request.exact else _ranges(prefix)
            ranges[-len(_SPACES)]["request_range"]["keys_only"] = request.keys_only
        found = [each.kvs for each in self._ask_ranges(ranges, until_s)]
        if not request.also:
            return found
        spaces = ([kv for kvs in found[at :: len(_SPACES)] for kv in kvs] for at in range(len(_SPACES)))
        return [tuple(merged((), kvs).values()) for kvs in spaces]

    def _list_changes(self, prefix: str, known: Reads, until_s: float) -> Reads | None:
        """Update an earlier read. Holders are few, or all renewed since, so they are read again."""
        changes = _ranges(prefix, min_mod_revision=1 + max(kv.mod_revision for kvs in known for kv in kvs))
        changes[_SPACES.index(HOLDER)] = {"request_range": _range(HOLDER, prefix)}
        known = [() if space == HOLDER else kvs for space, kvs in zip(_SPACES, known, strict=True)]
        for check in ("count_only", "keys_only"):
            found = self._ask_ranges([*changes, *_ranges(prefix, **{check: True})], until_s)
            read, present = [], found[len(_SPACES) :]
            for before, changed, now in zip(known, found, present, strict=False):
                kvs = merged(before, changed.kvs)
                keys = [kv.key for kv in now.kvs] if check == "keys_only" else [*kvs]
                read.append(tuple(kvs[key] for key in keys if key in kvs))
            if [*map(len, read)] == [now.count for now in present]:
                return read
        return None

    def _ask_ranges(self, ranges: list[Json], until_s: float) -> list[_Range]:
        return [each.response_range for each in self._send({"success": ranges}, until_s).responses]

    def _end(self, read: Reads, until_s: float) -> bool:
        """Delete the holder keys of expired leases. Return False if there are none."""
        holders = read[_SPACES.index(HOLDER)]
        lasts = {(kv.key, kv.mod_revision): float(kv.value) for kv in holders if kv.key.endswith(LASTS)}
        over = []
        for held in holders:
            age_s = self._revisions.age_s(held.mod_revision, time.monotonic())
            if held.key.endswith(LASTS) or not age_s:
                continue
            if age_s > lasts.get((held.key + LASTS, held.mod_revision), math.inf):
                over.append(held)
        for first in range(0, len(over), ENDED_AT_ONCE):
            some = over[first : first + ENDED_AT_ONCE]
            # If one was renewed meanwhile, none is deleted. The next reader deletes the others.
            txn = {
                "compare": [
                    {"key": held.key, "target": "MOD", "result": "EQUAL", "mod_revision": held.mod_revision}
                    for held in some
                ],
                "success": [{"request_delete_range": {"key": held.key}} for held in some],
            }
            self._send(txn, until_s)
        return bool(over)

    def _lease(self, request: RegistryLease, until_s: float) -> tuple[bool, tuple[Record, ...]]:
        if request.ttl_s <= 0:
            return self._write(request.key, _releasing(request), until_s)
        while True:
            grant = self._granted(request.ttl_s, until_s)
            try:
                if request.key in self._attached:
                    # A renewal is idempotent, so it needs no receipt.
                    ok, read = self._carry_out(_renewing(request, grant), until_s)
                    if ok:
                        return ok, _records(read)
                    self._attached.discard(request.key)
                ok, read = self._once(request.key, _leasing(request, grant), grant, until_s)
            except EtcdFailed as error:
                self._grant = None  # it may have expired while this host was suspended
                if isinstance(error, LeaseUnknown) and time.monotonic() < until_s:
                    continue
                raise
            records = _records(read)
            if ok:
                self._attached.add(request.key)
            if ok or not records:
                return ok, records
            if records[0].holder == request.holder:
                # A delayed earlier request of this holder wrote the key after the grant.
                self._grant = None
            elif not self._end(read, until_s):
                return ok, records

    def _any_grant(self, ttl_s: float, until_s: float) -> _Grant:
        """Like `_granted`, but prefers another connection's etcd lease to a request for a new one."""
        needed_s, newest = time.monotonic() + ttl_s, self._shared.grant
        if (self._grant is None or needed_s > self._grant_until_s) and newest and needed_s <= newest[1]:
            self._grant, self._grant_until_s = newest
            self._attached.clear()
        return self._granted(ttl_s, until_s)

    def _granted(self, ttl_s: float, until_s: float) -> _Grant:
        """An etcd lease that lasts longer than `ttl_s` from now."""
        now_s = time.monotonic()
        if self._grant is None or now_s + ttl_s > self._grant_until_s:
            self._attached.clear()
            ttl = {"TTL": math.ceil(ttl_s + REUSE_S + SPARE_S)}
            # A retry is harmless: an etcd lease without keys has no effect.
            self._grant = self._client.ask("/v3/lease/grant", ttl, _Grant, until_s, again=True)
            self._grant_until_s = now_s + ttl_s + REUSE_S
            if ttl_s <= REUSE_S:  # a longer lease would keep accepting delayed writes
                self._shared.grant = self._grant, self._grant_until_s
        return self._grant


def _listen(records: EtcdRecords, revisions: Revisions, over: Event) -> None:
    """Poll the revision whenever no other request has returned one for `HEAR_S`."""
    while not over.wait(max(0.05, revisions.heard_s + HEAR_S - time.monotonic())):
        if time.monotonic() >= revisions.heard_s + HEAR_S:
            records.hear()
    records.close()


def _putting(request: RegistryPut) -> Json:
    key, conditions, writes = request.key, [], []
    for change in (RecordChange(key, request.value, request.expected_version), *request.also):
        conditions.append(_compare(RECORD, change.key, "VERSION", "version", change.expected_version))
        if change.value is not None:
            writes.append(_put(RECORD, change.key, packed(change.key, change.value)))
        elif change.expected_version:
            writes += (_delete(space, change.key) for space in _SPACES)
    if request.expected_value:
        conditions.append(_compare(RECORD, key, "VALUE", "value", packed(key, request.expected_value)))
    return {"compare": conditions, "success": [*writes, *_read(key)], "failure": _read(key)}


def _deleting(request: RegistryDelete) -> Json:
    key = request.key
    return {
        "compare": [_compare(RECORD, key, "VERSION", "version", request.expected_version)],
        "success": [*(_delete(space, key) for space in _SPACES), *_read(key)],
        "failure": _read(key),
    }


def _held_by(request: RegistryLease) -> list[Json]:
    """The conditions that the record exists and that this holder has its lease."""
    value = request.holder.encode()
    return [_exists(request.key), _compare(HOLDER, request.key, "VALUE", "value", value)]


def _free(request: RegistryLease) -> list[Json]:
    return [_exists(request.key), _compare(HOLDER, request.key, "VERSION", "version", 0)]


def _exists(key: str) -> Json:
    return _compare(RECORD, key, "VERSION", "version", 0, "GREATER")


def _releasing(request: RegistryLease) -> Json:
    key = request.key
    free = {"compare": _free(request), "success": _read(key), "failure": _read(key)}
    return {
        "compare": _held_by(request),
        "success": [_delete(HOLDER, key), *_read(key)],
        "failure": _unless(free),
    }


def _lasting(request: RegistryLease, grant: _Grant) -> list[Json]:
    return [
        _put(HOLDER, request.key, request.holder.encode(), grant.ID),
        _put(HOLDER, request.key + LASTS.decode(), str(request.ttl_s).encode(), grant.ID),
    ]


def _renewing(request: RegistryLease, grant: _Grant) -> Json:
    """A transaction that renews the lease only if it is held and attached to this etcd lease."""
    same = _compare(HOLDER, request.key, "LEASE", "lease", grant.ID)
    return {
        "compare": [*_held_by(request), same],
        "success": [*_lasting(request, grant), *_read(request.key)],
    }


def _leasing(request: RegistryLease, grant: _Grant) -> Json:
    """A transaction that renews the lease, or takes it if it is free.

    A renewal counts only if the holder's key was not written since the grant. Otherwise a delayed renewal
    would attach the key to an older etcd lease, which expires earlier.
    """
    key, lease = request.key, _lasting(request, grant)
    unchanged = _compare(HOLDER, key, "MOD", "mod_revision", grant.header.revision + 1, "LESS")
    free = {
        "compare": _free(request),
        "success": [*lease, _put(EPOCH, key), *_read(key)],
        "failure": _read(key),
    }
    return {
        "compare": [*_held_by(request), unchanged],
        "success": [*lease, *_read(key)],
        "failure": _unless(free),
    }

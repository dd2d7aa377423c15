"""Administration of an etcd cluster: its members, their status, and the space in their databases.

Source: https://etcd.io/docs/v3.4/op-guide/runtime-configuration/ and /learning/design-learner/
"""

from __future__ import annotations

import ssl
import time
from collections.abc import Sequence
from contextlib import closing
from typing import TypeVar

import msgspec

from lucos.actors.real.etcd.client import EtcdClient
from lucos.model.ready import ready

NO_SPACE = "NOSPACE"
# Long enough to write a file of 2 GiB on a slow disk.
DEFRAGMENT_TIMEOUT_S = 60.0

T = TypeVar("T")


class EtcdMember(msgspec.Struct, frozen=True):
    """An entry of the cluster's member list. Until it has started it has no `name` and no `client_urls`."""

    id: int = msgspec.field(name="ID")
    name: str = ""
    peer_urls: tuple[str, ...] = msgspec.field(name="peerURLs", default=())
    client_urls: tuple[str, ...] = msgspec.field(name="clientURLs", default=())
    learns: bool = msgspec.field(name="isLearner", default=False)


class _Header(msgspec.Struct, frozen=True):
    member_id: int = 0
    revision: int = 0


class EtcdStatus(msgspec.Struct, frozen=True, rename="camel"):
    """The status of one member. `leader` is 0 while it knows none. Sizes are of its database, in bytes."""

    header: _Header
    version: str = ""
    leader: int = 0
    db_size: int = 0
    db_size_in_use: int = 0
    learns: bool = msgspec.field(name="isLearner", default=False)

    @property
    def leads(self) -> bool:
        return self.leader == self.header.member_id


class _Members(msgspec.Struct, frozen=True):
    header: _Header
    members: tuple[EtcdMember, ...] = ()


class _Alarm(msgspec.Struct, frozen=True, rename={"member": "memberID"}):
    member: int = 0
    alarm: str = ""


class _Alarms(msgspec.Struct, frozen=True):
    alarms: tuple[_Alarm, ...] = ()


class _KeyValue(msgspec.Struct, frozen=True):
    key: bytes
    value: bytes = b""


class _Copy(msgspec.Struct, frozen=True):
    kvs: tuple[_KeyValue, ...] = ()


class _Done(msgspec.Struct, frozen=True):
    header: _Header = _Header()


ready(EtcdStatus)
for _answer in (_Members, _Alarms, _Copy, _Done):
    ready(_answer)


class EtcdCluster:
    """Asks the members at `endpoints`; all calls block, and raise `EtcdFailed` after `timeout_s`."""

    def __init__(self, endpoints: Sequence[str], tls: ssl.SSLContext | None, timeout_s: float = 5.0) -> None:
        self._endpoints = endpoints
        self._tls = tls
        self._timeout_s = timeout_s

    def members(self) -> tuple[EtcdMember, ...]:
        """The current member list, never the stale list of a member that lags behind."""
        until_s = time.monotonic() + self._timeout_s
        with closing(EtcdClient(self._endpoints, self._tls)) as client:
            while True:
                # A linearizable read brings the member that answers it up to date.
                fresh = client.ask("/v3/kv/range", {"key": b"\0"}, _Done, until_s, again=True)
                listed = client.ask("/v3/cluster/member/list", {}, _Members, until_s, again=True)
                if fresh.header.member_id == listed.header.member_id:
                    return listed.members

    def add(self, peer_url: str) -> EtcdMember:
        """Add a learner: it has no vote, so it cannot harm the quorum. etcd allows one at a time."""
        body = {"peerURLs": [peer_url], "isLearner": True}
        added = self._ask("/v3/cluster/member/add", body, _Members)
        return next(member for member in added.members if peer_url in member.peer_urls)

    def promote(self, member: int) -> None:
        """Give a learner a vote. etcd refuses until the learner has nearly caught up."""
        self._ask("/v3/cluster/member/promote", {"ID": str(member)}, _Done)

    def remove(self, member: int) -> None:
        self._ask("/v3/cluster/member/remove", {"ID": str(member)}, _Done)

    def move(self, voter: EtcdMember, peer_url: str) -> None:
        """Record a voter's new peer URL. Not for a learner: some etcd releases would list it as a voter."""
        if peer_url not in voter.peer_urls:
            self._ask("/v3/cluster/member/update", {"ID": str(voter.id), "peerURLs": [peer_url]}, _Done)

    def move_leader(self, endpoint: str, member: int) -> None:
        """Make the leader, which is at `endpoint`, hand its leadership to a voter."""
        self._ask("/v3/maintenance/transfer-leadership", {"targetID": str(member)}, _Done, endpoint)

    def status(self, endpoint: str) -> EtcdStatus:
        return self._ask("/v3/maintenance/status", {}, EtcdStatus, endpoint)

    def copy(self, endpoint: str, prefix: str) -> dict[str, bytes]:
        """Read the keys with that prefix from one member, even if it is cut off from all others."""
        start = prefix.encode()
        body = {"key": start, "range_end": start[:-1] + bytes([start[-1] + 1]), "serializable": True}
        found = self._ask("/v3/kv/range", body, _Copy, endpoint)
        return {kv.key.decode().removeprefix(prefix): kv.value for kv in found.kvs}

    def defragment(self, endpoint: str) -> None:
        """Make one member rewrite its database file. It answers no requests meanwhile."""
        self._ask("/v3/maintenance/defragment", {}, _Done, endpoint, DEFRAGMENT_TIMEOUT_S)

    def compact(self) -> None:
        """Drop the history of the records. This does not shrink the database files."""
        now = self._ask("/v3/kv/range", {"key": b"\0"}, _Done).header.revision
        self._ask("/v3/kv/compaction", {"revision": now, "physical": True}, _Done)

    def full(self) -> tuple[int, ...]:
        """The members that refuse writes as their files have reached the quota."""
        found = self._ask("/v3/maintenance/alarm", {"action": "GET"}, _Alarms)
        return tuple(alarm.member for alarm in found.alarms if alarm.alarm == NO_SPACE)

    def write_again(self, member: int) -> None:
        """Clear the NOSPACE alarm of a member, so that it accepts writes again."""
        body = {"action": "DEACTIVATE", "memberID": str(member), "alarm": NO_SPACE}
        self._ask("/v3/maintenance/alarm", body, _Done)

    def _ask(self, path: str, body: object, answer: type[T], endpoint: str = "", timeout_s: float = 0.0) -> T:
        until_s = time.monotonic() + (timeout_s or self._timeout_s)
        with closing(EtcdClient([endpoint] if endpoint else self._endpoints, self._tls)) as client:
            return client.ask(path, body, answer, until_s, again=False)

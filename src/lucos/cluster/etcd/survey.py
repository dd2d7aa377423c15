"""Asks all members of etcd for their status, in parallel."""

from __future__ import annotations

from collections.abc import Mapping
from concurrent.futures import ThreadPoolExecutor

import msgspec

from lucos.actors.real.etcd.client import EtcdFailed
from lucos.actors.real.etcd.cluster import EtcdCluster, EtcdMember, EtcdStatus
from lucos.cluster.etcd.releases import numbers
from lucos.cluster.member_plan import Seat


class MemberState(msgspec.Struct, frozen=True):
    """An etcd member's state. If the member does not answer, `status` is None and `error` says why."""

    host: str
    member: EtcdMember
    status: EtcdStatus | None = None
    error: str = ""

    @property
    def seat(self) -> Seat:
        return Seat(
            self.host,
            answers=self.status is not None and self.status.leader != 0,
            learns=self.member.learns,
            started=bool(self.member.name),
            leads=self.status is not None and self.status.leads,
            release=numbers(self.status.version) if self.status else (),
        )


def survey(cluster: EtcdCluster, hosts: Mapping[str, str]) -> list[MemberState]:
    """Query all members; blocks. `hosts` maps peer URLs to names. Raises `EtcdFailed` without quorum."""

    def ask(member: EtcdMember) -> MemberState:
        peer = member.peer_urls[0]
        host = member.name or hosts.get(peer, peer)
        if not member.client_urls:
            return MemberState(host, member, error="not started yet")
        try:
            return MemberState(host, member, cluster.status(member.client_urls[0]))
        except EtcdFailed as error:
            return MemberState(host, member, error=str(error))

    members = cluster.members()
    with ThreadPoolExecutor(len(members), thread_name_prefix="registry-survey") as threads:
        return list(threads.map(ask, members))

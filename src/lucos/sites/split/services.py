"""The services of a host that a split uses or replaces: etcd, the disk service and the gossip seeds."""

from __future__ import annotations

import os
from collections.abc import Collection, Mapping, Sequence
from pathlib import Path

from msgspec.structs import replace

from lucos.actors.real.etcd.client import EtcdClient, EtcdFailed
from lucos.actors.real.etcd.cluster import EtcdCluster
from lucos.actors.real.etcd.registry import RECORD, EtcdRecords
from lucos.cluster.disk_service import UNIT_VARIABLE, disks_dir, reload, service_settings
from lucos.cluster.etcd import member
from lucos.cluster.etcd.from_sqlite import fill
from lucos.cluster.etcd.state_file import endpoints_of, known, voter_addresses
from lucos.common.child_processes import run_program
from lucos.common.errors import Busy
from lucos.control.config import AgentConfig, Security
from lucos.disks.service import control
from lucos.images.stores.base import ChunkStore
from lucos.model.host_port import at_port
from lucos.registry.table import Tables
from lucos.sites.split.record import SPLIT
from lucos.sites.split.records import Blocking

SEEDS = "seeds"
"""A file in the state folder. After a split, the configured seeds may all be in the other cell."""


def seeds_of(config: AgentConfig) -> tuple[str, ...]:
    """The configured seeds and the voters. In the file, `+SEED` adds a seed and `-SEED` drops one."""
    path = Path(config.agent.state_dir) / SEEDS
    lines = path.read_text().split() if path.exists() else []
    seeds = (*config.agent.seeds, *(line[1:] for line in lines if line.startswith("+")))
    kept = [seed for seed in seeds if f"-{seed}" not in lines]
    if kept:  # their hosts may all have left, or have new addresses
        kept += (at_port(at, config.agent.membership_port) for at in voter_addresses(config).values())
    return tuple(dict.fromkeys(kept))


class SplitServices:
    def __init__(self, config: AgentConfig, tables: Tables) -> None:
        self.config, self.tables = config, tables

    def connect(self, endpoints: Sequence[str], security: Security) -> Blocking:
        tls = member.tls(replace(self.config, security=security))
        return Blocking(EtcdRecords(EtcdClient(endpoints, tls)))

    def open_store(self, address: str) -> ChunkStore:
        return service_settings(self.config).open_host_store(address)

    def has_voter_among(self, hosts: Collection[str]) -> bool:
        """Also while this host has the data of a member, or an outdated list of members."""
        return member.keeps(self.config) or any(host in hosts for host in known(self.config).members)

    def found_registry(self, registry_id: str, values: Mapping[str, bytes]) -> None:
        """Start a registry on this host. Discards that of an earlier try."""
        self.discard_registry()
        member.begin(self.config, registry_id)
        fill(self.config, values)

    def copy_registry(self, ca_key: bytes) -> None:
        """Make this host a learner of the site's registry. Raises `Busy` until it has all records."""
        me = self.config.agent
        cluster, url = (
            EtcdCluster(endpoints_of(self.config), member.tls(self.config)),
            member.peer_url(me.listen),
        )
        try:
            members = cluster.members()
            own = next((each for each in members if url in each.peer_urls), None) or cluster.add(url)
            peers = {each.name or me.node: each.peer_urls[0] for each in (*members, own)}
            member.become(self.config, own.id, peers, ca_key)
            if not cluster.copy(member.client_url(me.listen), RECORD + SPLIT.prefix):
                raise Busy("this host is copying the site's registry")
        except EtcdFailed as error:
            raise Busy(f"this host has no copy of the site's registry yet: {error}") from None

    def is_member(self) -> bool:
        return member.keeps(self.config)

    def start_registry(self) -> None:
        if self.is_member():
            member.service(self.config).start()

    def discard_registry(self) -> None:
        member.discard(self.config)

    def reload_disks(self) -> None:
        """The successor has no connection to the old cell, and no write that began there."""
        if unit := os.environ.get(UNIT_VARIABLE):
            run_program("systemctl", "reload-or-restart", unit)
        elif pid := control.server_pid(disks_dir(self.config)):
            reload(self.config, pid)

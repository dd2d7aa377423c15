"""The services of a host that a split uses or replaces: etcd, the disk service and the gossip seeds."""

from __future__ import annotations

import os
from collections.abc import Collection, Mapping, Sequence
from pathlib import Path

from msgspec.structs import replace

from lucos.actors.real.etcd.client import EtcdClient
from lucos.actors.real.etcd.registry import EtcdRecords
from lucos.agent.config import AgentConfig, Security
from lucos.agent.disks import UNIT_VARIABLE, disks_dir, reload, service_settings
from lucos.cluster.etcd import member
from lucos.cluster.etcd.from_sqlite import fill
from lucos.cluster.etcd.state_file import known
from lucos.cluster.sites.split.records import Blocking
from lucos.common.child_processes import run_program
from lucos.disks.service import control
from lucos.images.stores.base import ChunkStore

SEEDS = "seeds"
"""A file in the state folder. After a split, the configured seeds may all be in the other cell."""


def seeds_of(config: AgentConfig) -> tuple[str, ...]:
    """The configured seeds. In the file, `+SEED` adds a seed and `-SEED` drops one."""
    path = Path(config.agent.state_dir) / SEEDS
    lines = path.read_text().split() if path.exists() else []
    seeds = (*config.agent.seeds, *(line[1:] for line in lines if line.startswith("+")))
    return tuple(seed for seed in dict.fromkeys(seeds) if f"-{seed}" not in lines)


class Services:
    def __init__(self, config: AgentConfig) -> None:
        self.config = config

    def connect(self, endpoints: Sequence[str], security: Security) -> Blocking:
        tls = member.tls(replace(self.config, security=security))
        return Blocking(EtcdRecords(EtcdClient(endpoints, tls)))

    def open_store(self, address: str) -> ChunkStore:
        return service_settings(self.config).open_host_store(address)

    def has_voter_among(self, hosts: Collection[str]) -> bool:
        """Also while this host has the data of a member, or an outdated list of members."""
        return member.keeps(self.config) or any(host in hosts for host in known(self.config).members)

    def found_registry(self, values: Mapping[str, bytes]) -> None:
        """Start a registry on this host. Discards that of an earlier try."""
        member.discard(self.config)
        member.begin(self.config)
        fill(self.config, values)

    def start_registry(self) -> None:
        member.service(self.config).start()

    def reload_disks(self) -> None:
        """The successor has no connection to the old cell, and no write that began there."""
        if unit := os.environ.get(UNIT_VARIABLE):
            run_program("systemctl", "reload-or-restart", unit)
        elif pid := control.server_pid(disks_dir(self.config)):
            reload(self.config, pid)

"""Measures lost redundancy as seen from this host. `monitoring.data_at_risk` merges the hosts' reports."""

from __future__ import annotations

import time
from collections.abc import Collection
from math import inf
from typing import TypeVar

from lucos.cluster.disk_service import disks_dir, shares_images
from lucos.cluster.etcd.health import health, missing_members
from lucos.cluster.etcd.member import keeps
from lucos.common.errors import LucError
from lucos.control.config import AgentConfig
from lucos.disks.service import control
from lucos.model.vm.redundancy import Degradation, Redundancy
from lucos.overlay import Member
from lucos.storage import protocol

ANSWER_S = 3.0
REGISTRY_S = 20.0

T = TypeVar("T")


class RedundancyProbe:
    """Probes registry and image store redundancy. `measure` blocks; the event loop updates `members`."""

    def __init__(self, config: AgentConfig) -> None:
        self.members: Collection[Member] = ()
        self._config = config
        self._registry: tuple[Degradation, ...] = ()
        self._registry_s = -inf

    def measure(self) -> Redundancy:
        if time.monotonic() >= self._registry_s:
            self._registry, self._registry_s = self._measure_registry(), time.monotonic() + REGISTRY_S
        store, alone = self._ask(protocol.StoreHealth()), sum(not host.witness for host in self.members) < 2
        if store and alone and store.hosts < 2:  # a single host has no redundancy to lose
            store = None
        degraded, node = self._registry, self._config.agent.node
        if damage := self._ask(protocol.ScrubTrouble()):
            fix = (
                f"check the drive of {node} (smartctl); luc image verify --repair repairs disks from backups"
            )
            degraded += (Degradation("store", f"image store on {node}", f"{node}: {damage}", fix),)
        return Redundancy(degraded, store, expect_count=shares_images(self._config) and not alone)

    def _ask(self, request: control.Request[T]) -> T | None:
        try:
            return control.ask(disks_dir(self._config), request, ANSWER_S)
        except LucError:  # also a service of an earlier release
            return None

    def _measure_registry(self) -> tuple[Degradation, ...]:
        """Problems of a registry that still has quorum. Another alert covers the loss of quorum."""
        config = self._config
        if not (keeps(config) if config.registry.managed else config.registry.etcd):
            return ()
        state = health(config, ANSWER_S)
        problems = [*state.problems, *missing_members(config, self.members)] if state.works else []
        if not problems:
            return ()
        return (
            Degradation("registry", "registry", "; ".join(it.text for it in problems), problems[0].command),
        )

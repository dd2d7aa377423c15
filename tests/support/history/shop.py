"""The VE `shop`, with the VMs web and db, in one of four situations. Its admin types in paris."""

from __future__ import annotations

import time
from collections.abc import Collection, Iterator
from contextlib import ExitStack, contextmanager
from enum import StrEnum
from functools import partial
from typing import Any, TypeVar
from unittest.mock import AsyncMock, patch

import pytest
from msgspec.structs import replace

from lucos.access.records import read_records
from lucos.agent.web import gate
from lucos.api import requests
from lucos.api.web import Credentials, WebSettings
from lucos.common.errors import LucError
from lucos.environments.publishing.ports import PUBLISHED
from lucos.environments.records.checkpoints import CHECKPOINTS
from lucos.environments.records.spans import SPANS
from lucos.environments.records.ves import VES
from lucos.hypervisors.simulated.host import Domain
from lucos.model import Resources
from lucos.model.vefile import VeFile
from lucos.registry.table import Table
from lucos.resources.schedulers.strategies import SchedulerSettings
from lucos.simulator.cluster import SimulatedCluster
from lucos.simulator.platform import Platform
from lucos.volumes.records import DISKS
from support.history.draws import Answer, Command
from support.history.federated import FederatedBackend
from support.history.observation import values_in

T = TypeVar("T")
WEB, DB = VMS = "shop.web", "shop.db"


class Situation(StrEnum):
    PLAIN = "plain"
    SPANS = "spans"  # web in paris, db in lyon
    MIGRATED = "migrated"  # set up in paris, then `luc migrate shop lyon`
    REMOTE = "remote"  # every command has `--site lyon`


class Shop(FederatedBackend):
    """lyon is behind NAT. The last host of each site has a device.

    The invariants of the history of all operations hold throughout: no VM loses a write, or runs twice.
    """

    test_file, write_s = "test_feature_table.py", 1e9

    def __init__(
        self, situation: Situation, stack: ExitStack, hosts: int = 1, strategy: str = "dvms"
    ) -> None:
        self.spans, self.migrates = situation is Situation.SPANS, situation is Situation.MIGRATED
        self.named_site = "lyon" if situation is Situation.REMOTE else ""
        self.home = "paris" if situation is Situation.PLAIN else "lyon"
        self.homes = {WEB: "paris" if self.spans else self.home, DB: self.home}
        cluster = partial(SimulatedCluster, scheduler=SchedulerSettings(strategy))
        with patch("support.history.hosts.SimulatedCluster", cluster):
            super().__init__(0, stack, {"paris": hosts, "lyon": hosts})

    def _platform(self, count: int, capacity: Resources, link_mibps: float) -> Platform:
        platform = super()._platform(count, replace(capacity, cpu_pct=150.0), link_mibps)
        last = {host.site: host for host in platform.hosts}.values()
        hosts = (replace(it, counted=(("device:gpu", 1),)) if it in last else it for it in platform.hosts)
        return replace(platform, hosts=tuple(hosts))

    def _start(self, stack: ExitStack, _hidden: list[str]) -> None:
        super()._start(stack, ["lyon"])

    def file(self, tables: str = "", ve: str = "", db: str = "", image: str = "mini") -> VeFile:
        if self.spans:
            ve, db = f'{ve}\nsites = ["paris", "lyon"]', f'{db}\nsite = "lyon"'
        vms = f'[[vm]]\nname = "web"\n[[vm]]\nname = "db"\n{db}'
        return VeFile(f'[ve]\nname = "shop"\nimage = "{image}"\n{ve}\n{vms}\n{tables}\n')

    def create(self, tables: str = "", **settings: str) -> None:
        self.do(requests.Run(file=self.file(tables, **settings)))
        self.pass_time(5.0)
        self.write()

    def move(self, *, force: bool = False) -> str:
        """Complete the situation. Returns what a migration has told the user."""
        note = self.do(requests.Migrate("shop", "lyon", force)).note if self.migrates else ""
        assert {vm.id: it for it in self.sites for ve in self.of(it, VES) for vm in ve.vms} == self.homes
        self.write()
        return note

    def set_up(self, tables: str = "", **settings: str) -> str:
        self.create(tables, **settings)
        return self.move()

    def do(self, request: requests.Request[T], site: str = "", back: Collection[str] = ()) -> T:
        """Raises if any VM fails. The volumes in `back` may go back in time."""
        self._prepare(command := Command(request, back=back, site=self.home, typed_in="paris"))
        for agent in self.federation.agents.values():
            agent.warnings.clear()
        answer: Answer = self.federation.run(self._type(command, [], site or self.named_site))
        self.check()
        if not answer.ok:
            raise LucError(answer.error)
        return answer.result

    def warned(self, text: str) -> bool:
        """Whether a warning of the last command has `text`."""
        return any(text in each for agent in self.federation.agents.values() for each in agent.warnings)

    @contextmanager
    def as_user(self, secret: str) -> Iterator[None]:
        """Commands come from the holder of this token or session. Root is logged out."""
        agent = self.federation.agents["h1"]
        self.federation.run(agent.submit(requests.SiteLogout()))
        records = self.federation.run(read_records(agent))._replace(settings=WebSettings(1))
        caller = gate.described(gate._caller(records, Credentials(secret, ""), time.time()), records.access)
        with (
            patch("lucos.agent.api_server._peer", lambda _writer: caller),
            patch.object(self, "_logged_in", AsyncMock(return_value=agent)),
        ):
            yield

    def refused(self, request: requests.Request[Any], text: str) -> None:
        """The error or its hint has `text`, and no site has changed."""
        before = self._everything()
        with pytest.raises(LucError, match=text):
            self.do(request)
        assert self._everything() == before

    def _everything(self) -> object:
        tables = (VES, SPANS, DISKS, CHECKPOINTS, PUBLISHED)
        return self.running(), [self.of(site, table) for site in self.sites for table in tables]

    def of(self, site: str, table: Table[T]) -> list[T]:
        return values_in(self._cells[site], table)

    def running(self) -> dict[str, str]:
        """The site of each VM that runs, by the hypervisors."""
        return {vm: self.fleet.host(it).site for vm, hosts in self.fleet.running().items() for it in hosts}

    def domain(self, vm: str) -> Domain:
        (domain,) = (it for it in self.fleet.lives(vm) if it.host.up)
        return domain

    def data(self) -> dict[str, frozenset[int]]:
        """The writes on each volume of the VMs that run."""
        return {disk.volume: disk.data.writes for _, disk in self.invariants.in_use()}

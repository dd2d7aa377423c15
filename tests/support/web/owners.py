"""A simulated cluster with a real image store, and the owners anna and bob."""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine, Iterator
from contextlib import closing, contextmanager
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import patch

from msgspec.structs import replace

from lucos.access.records import ACCESS, Access
from lucos.agent.catalog import answer
from lucos.agent.web.gate import described
from lucos.api import requests
from lucos.api.web import Role
from lucos.cluster.disk_service import open_images
from lucos.control import image_worker
from lucos.control.config import AgentConfig
from lucos.control.context import Caller, Context, Permission
from lucos.model import Event
from lucos.model.vefile import VeFile
from lucos.resources.schedulers.strategies import SchedulerSettings
from lucos.simulator import SimulatedCluster
from lucos.simulator.agent import SimulatedAgent
from lucos.storage.image_operations import ImageOperations
from lucos.storage.jobfiles import JobFiles


def ve_file(name: str, more: str = "", *, ve: str = "") -> VeFile:
    """`more` goes on in the table of its VM `db`."""
    return VeFile(f'[ve]\nname = "{name}"\nimage = "mini"\n{ve}\n[[vm]]\nname = "db"\n{more}\n')


def add_image(config: AgentConfig, name: str, **more: Any) -> None:
    """An empty disk of 1 GiB."""
    with closing(open_images(config)) as library, library.blobs.protecting():
        library.catalogue.add(name, library.blobs.create(2**30), **more)


class OwnedLuc:
    def __init__(self, folder: Path, strategy: str) -> None:
        self.luc = SimulatedCluster.small(
            1, 2, disks_stay=True, scheduler=SchedulerSettings(strategy=strategy)
        )
        self.luc.settle()
        self.agents: dict[str, Any] = {host: SimulatedAgent(self.luc, host) for host in ("h1", "h2")}
        self.agent = self.agents["h1"]
        for agent in self.agents.values():
            me = replace(agent.config.agent, state_dir=str(folder), socket=str(folder / "agent.sock"))
            agent.config = replace(agent.config, agent=me)
        (folder / "ca.pem").touch()
        self.agent.services.add(JobFiles(partial(open_images, self.agent.config), folder / "ca.pem"))
        self.told: list[Event] = []
        self.root, self.anna, self.bob = (partial(self.do, who) for who in ("root", "anna", "bob"))
        add_image(self.agent.config, "mini", tags=["shared"])
        for owner in ("anna", "bob"):
            self.root(requests.AddUser(owner, Role.OPERATE))
            self.root(requests.SetQuota(owner))

    async def call(
        self, who: str, request: requests.Request[Any], host: str = "h1", client: Any = None
    ) -> Any:
        """`who` is a user, or USER@OWNER."""

        async def emit(event: Event) -> None:
            self.told.append(event)

        who, _, owner = who.partition("@")
        may = frozenset(Permission if who == "root" else (Permission.LOOK, Permission.OPERATE))
        access = self.luc.registry.records.get(ACCESS.prefix)
        caller = described(Caller(who, None, may), ACCESS.value(access) if access else Access())
        return await answer(
            Context(
                self.agents[host], caller.acting_for(owner) if owner else caller, emit, connection=client
            ),
            request,
        )

    def run(self, work: Coroutine[Any, Any, Any]) -> Any:
        """In one loop for both agents."""
        self.agents["h2"].runtime.share_loop(self.agent.runtime)
        return self.agent.run(work)

    def do(self, who: str, request: requests.Request[Any]) -> Any:
        return self.run(self.call(who, request))

    def at_once(self, *asked: tuple[str, requests.Request[Any]]) -> list[Any]:
        """The hosts get them in turn. An error stands in place of its result."""

        async def all_of_them() -> list[Any]:
            calls = (self.call(*each, f"h{1 + number % 2}") for number, each in enumerate(asked))
            return await asyncio.gather(*calls, return_exceptions=True)

        return list(self.run(all_of_them()))

    def apply(self, who: str, file: VeFile) -> Any:
        return self.do(who, requests.Apply(file=file, plan=self.do(who, requests.Plan(file=file)).plan))


async def _in_this_process(config: AgentConfig, user: str, request: requests.Request[Any], *_: object) -> Any:
    """Virtual time would run away from a worker."""
    with closing(ImageOperations(open_images(config), user)) as operations:
        operations.images.blobs.node = ""  # it asks no agent
        return operations.answer(request)


@contextmanager
def owned_luc(folder: Path, strategy: str = "none") -> Iterator[OwnedLuc]:
    made = OwnedLuc(folder, strategy)
    with closing(made.agent.services[JobFiles]), patch.object(image_worker, "run_worker", _in_this_process):
        yield made

"""A stopped VE moves between sites. The agents are simulated, and their disk services and stores are real."""

from __future__ import annotations

import asyncio
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from functools import partial
from math import inf
from pathlib import Path
from random import Random
from unittest.mock import AsyncMock

import pytest
from msgspec.structs import replace

from lucos.actors import address
from lucos.actors.cargo import PIECE_BYTES, Fill
from lucos.actors.disks import CreateDisks, ListDisks
from lucos.api import requests
from lucos.common.errors import LucError
from lucos.control.calls import call
from lucos.control.context import Context
from lucos.disks.guest import nvram
from lucos.disks.mirrors.local.chain import allocated_bytes
from lucos.disks.replicas import primary
from lucos.environments.backups.restore import CreateVe
from lucos.environments.messages import ENVIRONMENTS, CheckpointVe, RestoreVe
from lucos.environments.records.checkpoints import CHECKPOINTS
from lucos.environments.records.spans import SPANS
from lucos.environments.vefile.reader import parse_ve
from lucos.hypervisors.common.volumes import Storage, StorageRequest
from lucos.hypervisors.disk_client import Disks
from lucos.hypervisors.simulated.adapter import SimulatedHypervisor
from lucos.images.blobs.catalogue import Catalogue
from lucos.lab.processes import PATIENCE_S
from lucos.model import Resources
from lucos.resources.messages import VOLUME_MANAGER
from lucos.simulator.cluster import SimulatedCluster
from lucos.simulator.federation import Federation
from lucos.simulator.platform import HostPlan, Platform, SitePlan
from lucos.sites.cargo import steps
from lucos.sites.cargo.channel import Channel
from lucos.sites.spans import coordinator
from lucos.storage.workers import owners
from lucos.volumes.records import STORE_S, VOLUMES
from support.storage.cluster import PORT, Cluster, Host, Tick

SITES = {"paris": (1,), "lyon": (2, 3)}
SIZE_BYTES = 16 * PIECE_BYTES + PIECE_BYTES // 2
TILL = '[ve]\nname = "till"\nimage = "mini"\n[[vm]]\nname = "pos"\n'
VM = "till.pos"


class Shipped:
    text = TILL

    def __init__(self, seed: int, folder: Path) -> None:
        self.steps, self.counts, self.random = [], Counter(), Random(seed)
        self.clusters = {site: Cluster(folder / site) for site in SITES}
        self.hosts: dict[str, Host] = {}
        self.data, self.states = bytearray(self.random.randbytes(SIZE_BYTES)), []
        self.on_pieces = lambda request: request
        primary.PATIENCE_S = PATIENCE_S
        # These stories use stopped disks, which drop their clients when they leave an idle worker.
        owners.IDLE_S = inf

    def run(self) -> None:
        for site, cluster in self.clusters.items():
            cluster.hosts += (Host(cluster.root, number) for number in SITES[site])
            for host in cluster.hosts:
                self.hosts[host.name], nvram.LIBVIRT = host, host.state / "libvirt"
                host.start()
            cluster.introduce()
            cluster.tick(660)
            cluster.tick(5)
            cluster.hosts[0].with_store(self._import)
        self._connect()
        hosts = (HostPlan(f"h{n}", site, Resources(800.0, 4096.0)) for site in SITES for n in SITES[site])
        platform = Platform(
            tuple(SitePlan(it, autonomous=True) for it in SITES), (*hosts,), registry="voters"
        )
        luc = SimulatedCluster(1, platform, overlay="oracle")
        luc.simulation.listeners.append(lambda it: self.steps.append(f"{it.node} {it.subject}: {it.text}"))
        with closing(Federation(luc)) as federation:
            self.agents = {site: federation.agents[f"h{SITES[site][0]}"] for site in SITES}
            federation.run(
                self.order("paris", partial(CreateVe, ve=self.ve("till"), sources={}, start=False))
            )
            federation.run(self.story())
        assert not luc.simulation.failures

    def _import(self, blobs) -> None:
        with blobs.protecting():
            blobs.write(blob := blobs.create(SIZE_BYTES), 0, bytes(self.data))
            Catalogue(blobs).add("mini", blob)

    def _connect(self) -> None:
        simulated, ask, thread = SimulatedHypervisor.receive, Channel.ask, ThreadPoolExecutor(1)

        def receive(port, message, sender):
            if not isinstance(message, StorageRequest):
                return simulated(port, message, sender)
            host, answers = self.hosts[port.world.node], []
            if isinstance(message, ListDisks):
                host.ask(Tick(upkeep=False))
            storage = Storage(None, Disks(host.settings.folder, PORT), lambda _, it: answers.append(it))
            thread.submit(asyncio.run, storage._attend(message, sender)).result()
            return port.world.send(sender, answers[-1])

        async def counted(channel, request):
            if (fill := getattr(request, "fill", None)) and fill.pieces:
                request = replace(request, fill=self.on_pieces(fill))
                self.counts["pieces"] += len(fill.pieces)
            return await ask(channel, request)

        async def unsigned(context, site, request, *_):
            return await coordinator.ask(
                Context(self.agents[site], context.caller, context.emit), site, request
            )

        SimulatedHypervisor.receive, Channel.ask, coordinator.call_site = receive, counted, unsigned

    def ve(self, name: str):
        return parse_ve(self.text.replace("till", name))

    async def order(self, site: str, request) -> None:
        await call(self.agents[site], ENVIRONMENTS, request, STORE_S)

    async def disk(self, site: str, vm: str = VM) -> tuple[Host, str, Path]:
        """Attach the disk as a start does. Also returns the file of its TPM."""
        agent, (spec,) = self.agents[site], self.ve(vm.partition(".")[0]).vms
        before = await VOLUMES.get(agent, f"{vm}/")
        host = self.hosts[before.current.hosts[0] if before and before.current.hosts else agent.node]
        await call(agent, address(host.name, VOLUME_MANAGER), partial(CreateDisks, spec=spec), STORE_S)
        disk, nvram.LIBVIRT = (await VOLUMES.get(agent, f"{vm}/")).current.disk, host.state / "libvirt"
        return host, disk, nvram.places(disk)["tpm"]

    async def write(self, site: str, offset: int, data: bytes, *, checkpoint: bool = True) -> None:
        host, disk, tpm = await self.disk(site)
        self.data[offset : offset + len(data)] = data
        assert not (host.write(disk, offset, data) if any(data) else host.discard(disk, offset, len(data)))
        tpm.parent.mkdir(parents=True, exist_ok=True)
        tpm.write_bytes(self.random.randbytes(16))
        self.states.append((bytes(self.data), tpm.read_bytes()))
        await asyncio.sleep(6.0)
        if checkpoint:
            await self.order(site, partial(CheckpointVe, ve="till", note="kept", time_s=1.0, seal=True))

    async def check(self, site: str, state: int, vm: str = VM) -> None:
        host, disk, tpm = await self.disk(site, vm)
        assert host.read(disk) == self.states[state][0], f"wrong data in state {state}"
        assert tpm.read_bytes() == self.states[state][1]
        await asyncio.sleep(6.0)

    async def check_checkpoints(self, site: str, count: int) -> None:
        for state in range(count):
            await self.order(site, partial(RestoreVe, ve="till", number=state + 1))
            await self.check(site, state)

    async def move(self, source: str, target: str) -> int:
        """Returns the number of pieces that have crossed."""
        outcome = await self.agents[source].call(requests.Migrate("till", target))
        assert outcome.ok, outcome.error
        assert not await SPANS.values(self.agents[source])
        assert not await CHECKPOINTS.values(self.agents[source])
        return self.counts.pop("pieces", 0)

    def stored_chunks(self, site: str) -> int:
        def count(blobs) -> int:
            return len({it.key for each in blobs.providers.all for it in each.store.list("chunks/")})

        return self.clusters[site].hosts[0].with_store(count)


class CheckpointsTravelPoolToPoolAndBack(Shipped):
    async def story(self) -> None:
        stored = [*map(self.stored_chunks, SITES)]
        await self.write("paris", 0, self.random.randbytes(4 * PIECE_BYTES))
        await self.write("paris", 2 * PIECE_BYTES, bytes(4 * PIECE_BYTES))
        await self.write("paris", 100, b"sale")
        await self.write("paris", SIZE_BYTES - 4, b"last", checkpoint=False)
        assert await self.move("paris", "lyon") == 4 + 0 + 1 + 1
        assert all(it.replica for it in (await VOLUMES.get(self.agents["lyon"], f"{VM}/")).current.seals)
        await self.check("lyon", 3)
        host, disk, _ = await self.disk("lyon")
        assert allocated_bytes(host.settings.folder / disk) < SIZE_BYTES + 4 * PIECE_BYTES
        second = (await CHECKPOINTS.values(self.agents["lyon"]))[1].disks[VM]
        await self.order(
            "lyon", partial(CreateVe, ve=self.ve("copy"), sources={"copy.pos": second}, start=False)
        )
        await self.check("lyon", 1, "copy.pos")
        await self.check_checkpoints("lyon", 3)
        assert await self.move("lyon", "paris") == 3, "paris still has the other pieces"
        await self.check("paris", 2)
        await self.check_checkpoints("paris", 3)
        assert all(stored)
        assert [*map(self.stored_chunks, SITES)] == stored


class DamagedPiecesFailTheMoveWhichResumes(Shipped):
    async def story(self) -> None:
        def damaged(fill: Fill) -> Fill:
            return replace(fill, pieces={at: it[::-1] if at == 9 else it for at, it in fill.pieces.items()})

        await self.write("paris", 0, self.random.randbytes(2 * PIECE_BYTES))
        await self.write("paris", 0, self.random.randbytes(10 * PIECE_BYTES))
        self.on_pieces = damaged
        with pytest.raises(LucError, match="differs from its original"):
            await self.move("paris", "lyon")
        await self.write("paris", 0, b"sale", checkpoint=False)
        for host in self.clusters["lyon"].hosts:
            nvram.LIBVIRT = host.state / "libvirt"
            host.kill()
            host.start()
        self.clusters["lyon"].introduce()
        self.on_pieces, self.counts["pieces"] = lambda fill: fill, 0
        assert await self.move("paris", "lyon") == 2
        await self.check("lyon", 2)
        await self.check_checkpoints("lyon", 2)


class LateCheckpointFollowsItsVm(Shipped):
    async def story(self) -> None:
        await self.write("paris", 0, self.random.randbytes(4 * PIECE_BYTES))
        await self.write("paris", 0, b"sale", checkpoint=False)
        steps.send_ahead = AsyncMock()
        assert await self.move("paris", "lyon") == 4 + 1
        (lineage,) = await VOLUMES.values(self.agents["lyon"])
        assert [len(it.hosts) for it in lineage.seals.values()] == [2]
        await self.check("lyon", 1)
        await self.check_checkpoints("lyon", 1)


class StoredDiskReachesTheOtherStore(Shipped):
    text = TILL + 'durability = "every 5 min"\ntpm = true\n'

    async def story(self) -> None:
        await self.write("paris", 0, self.random.randbytes(2 * PIECE_BYTES))
        await self.write("paris", 100, b"sale")
        assert await self.move("paris", "lyon") == 3
        assert (await VOLUMES.get(self.agents["lyon"], f"{VM}/")).current.state == "stored"
        await self.check("lyon", 1)
        await self.check_checkpoints("lyon", 2)

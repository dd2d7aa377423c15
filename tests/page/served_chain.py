"""A head office and simulated shops. All agents run their controllers, and the office serves real HTTPS."""

from __future__ import annotations

import asyncio
import selectors
import time
from concurrent.futures import Future, ThreadPoolExecutor, as_completed
from contextlib import contextmanager
from ipaddress import IPv4Network
from pathlib import Path
from unittest.mock import patch

from lucos.api import requests
from lucos.api.web import Role, WebSettings
from lucos.cluster import pki
from lucos.control.web_settings import SETTINGS
from lucos.model import Resources
from lucos.simulator import SimulatedCluster, federation, runtime
from lucos.simulator.platform import HostPlan, Platform, SitePlan
from lucos.sites.exchange import contact, query_of
from support.chain import is_bad
from support.history import site_agents
from support.ports import free_port
from support.web_luc import LOOPBACK

SLICE_S = 0.05


class _PacedSelector(runtime._Selector):
    """Simulated time is no faster than real time, except in `ServedChain.run`."""

    hurries = True

    def select(self, timeout=None):
        if ready := selectors.SelectSelector.select(self, 0):
            return ready
        began_s = self.simulation.now_s
        super().select(SLICE_S if timeout is None else min(timeout, SLICE_S))
        return selectors.SelectSelector.select(self, 0 if self.hurries else self.simulation.now_s - began_s)


class ServedChain:
    """`agents` are by site."""

    def __init__(self, world):
        self.world, self.agents = world, {agent.cell.name: agent for agent in world.agents.values()}
        self.hq, self.shops = self.agents["hq"], [site for site in self.agents if site != "hq"]
        self.token = world.run(self.hq.submit(requests.CreateToken("admin", Role("govern")))).secret
        _PacedSelector.hurries = False
        world.run(self._serve_https())

    async def _serve_https(self):
        pki.issue_certificate(Path(self.hq.config.security.ca).parent, "host", [LOOPBACK])
        await SETTINGS.put(self.hq, "", WebSettings(port := free_port()))
        await self.hq.web.step()
        self.url, self.loop = f"https://{LOOPBACK}:{port}", asyncio.get_running_loop()

    def run(self, work):
        async def hurried():
            with patch.object(_PacedSelector, "hurries", True):
                return await work

        return asyncio.run_coroutine_threadsafe(hurried(), self.loop).result()

    def call(self, request, site="hq"):
        return self.run(self.agents[site].submit(request))

    def pass_time(self, duration_s):
        self.run(asyncio.sleep(duration_s))

    def on_each(self, sites, work):
        async def together():
            await asyncio.gather(*map(work, sites))

        self.run(together())

    def exchange(self, sites):
        self.pass_time(1)
        self.on_each(
            sites, lambda it: contact(self.hq, self.hq.sites, it, query_of(self.hq.sites, fresh=True))
        )

    def cut(self, sites):
        self.world.wan.one_way |= {pair for a in sites for b in self.agents for pair in ((a, b), (b, a))}
        self.exchange(sites)


@contextmanager
def served_chain(sites: int):
    names = ["hq", *(f"shop{number}" for number in range(1, sites))]
    hosts = (HostPlan(f"h{i}", site, Resources(800.0, 16384.0)) for i, site in enumerate(names))
    platform = Platform(tuple(SitePlan(it, autonomous=True) for it in names), tuple(hosts), registry="voters")
    cluster = SimulatedCluster(1, platform, overlay="oracle")
    cluster.fleet.on_run.append(lambda domain: is_bad(domain.spec) and cluster.fleet._hung.add(domain))
    with (
        patch.object(site_agents, "_SocketSelector", _PacedSelector),
        patch.object(_PacedSelector, "hurries", True),
        patch.object(federation, "_ADDRESSES", IPv4Network("127.0.0.0/16")),
        patch.object(runtime, "EPOCH_S", time.time()),
        ThreadPoolExecutor(1) as thread,  # Playwright's event loop occupies this thread
    ):
        started, ended = Future(), asyncio.Event()
        serving = thread.submit(_serve, cluster, started, ended)
        chain = next(as_completed([started, serving])).result()
        try:
            yield chain
        finally:
            chain.loop.call_soon_threadsafe(ended.set)
            serving.result()


def _serve(cluster, started, ended):
    with site_agents.federated(cluster, ()) as world:
        started.set_result(chain := ServedChain(world))
        world.run(ended.wait())
        world.run(chain.hq.web.close())
        world.run(chain.hq.overview.close())

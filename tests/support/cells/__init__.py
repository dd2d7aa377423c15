"""Cells on loopback. The API, the keys and the site link are real; trackers and registries are simulated."""

import asyncio
import os
from contextlib import AsyncExitStack, asynccontextmanager
from functools import partial, wraps

from msgspec.structs import replace

from lucos.cluster.join.server import JoinServer
from lucos.control.config import RegistryConfig
from lucos.control.federation.link import unreachable
from lucos.sites import admission
from support.cells.agent import CellAgent


class _Heard(dict):
    """A cut is minutes old at once, even if a call was under way when it began."""

    def __init__(self, is_cut_from):
        self._is_cut_from = is_cut_from

    def get(self, caller, default=None):
        return default if self._is_cut_from(caller) else super().get(caller, default)


class Cells(dict):
    """The agents by site."""

    def __init__(self, folder, stack, hosts):
        self._folder, self._stack, self._hosts = folder, stack, hosts
        self._cut, self._streams, self._made = set(), [], 0
        self.one_way = set()  # pairs of a site and a site that it cannot call

    def address(self):
        self._made += 1
        return f"127.{128 + os.getpid() // 256 % 127}.{os.getpid() % 256}.{self._made}"

    async def create(self, site, address=""):
        """Start a cluster that has not joined."""
        address = address or self.address()
        agent = self[site] = CellAgent(self._folder / str(self._made), site, address, self._hosts)
        agent.sites.link.connect = partial(self._connect, site, agent.sites.link.connect)
        agent.sites.open = partial(self._open, site, agent.sites.open)
        agent.sites.heard_s = _Heard(lambda it: self._cut & {it, site} or (it, site) in self.one_way)
        self._stack.push_async_callback(agent.sites.close)
        await agent.api.start()
        self._stack.push_async_callback(agent.api.close)
        for controller in agent.site_controllers.values():
            controller.start()
            self._stack.push_async_callback(controller.close)
        return agent

    async def join(self, site, inviter="", *, hidden=False):
        """Join by an invitation of the first cell. Returns the lines that the command would print."""
        agent, other = self.get(site) or await self.create(site), self[inviter or next(iter(self))]
        return await admission.join(
            agent, agent.sites, partial(admission.admit, other, other.sites), hidden=hidden
        )

    async def invite(self, site):
        """Open the site's join port. Returns the address and the token."""
        agent = self[site]
        shared = replace(agent.config, registry=RegistryConfig(etcd=("http://127.0.0.1:1",)))  # never asked
        admissions = admission.Admissions(agent, agent.sites)
        server = JoinServer(shared, agent.roster, agent.members, agent.note, admissions)
        self._stack.callback(agent.services.add(server).close)
        return agent.config.agent.listen, await server.invite()

    async def exchange(self, *sites):
        """One period of these cells, by default of all."""
        for site in sites or self:
            controllers = self[site].site_controllers
            await controllers["site-directory"].step()
            await controllers["site-exchange"].step()
            await controllers["site-exchange"].settle()

    def cut(self, site):
        """Refuse new connections from and to the site, and reset its open connections."""
        self._cut.add(site)
        for ends, stream in self._streams:
            if site in ends:
                stream._plain.transport.abort()

    def heal(self, site):
        self._cut.discard(site)

    async def _open(self, site, open_stream, cell, *args, **options):
        if (site, cell) in self.one_way:
            raise unreachable(cell, "no answer")
        return await open_stream(cell, *args, **options)

    async def _connect(self, site, connect, cell):
        if self._cut & (ends := {site, cell.name}):
            raise unreachable(cell.name, "no answer")
        self._streams.append((ends, stream := await connect(cell)))
        return stream


@asynccontextmanager
async def cells(folder, first, *others, hosts=1):
    """`printed` has the lines of the joins."""
    async with AsyncExitStack() as stack:
        net = Cells(folder, stack, hosts)
        await net.create(first)
        net.printed = [line for site in others for line in await net.join(site)]
        yield net


def in_loop(test):
    """Run an async test."""
    return wraps(test)(lambda **fixtures: asyncio.run(asyncio.wait_for(test(**fixtures), 300)))

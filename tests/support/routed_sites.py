"""One-host sites in namespaces, on the bridge `wan` or behind masquerading routers.

The site link, its relays, WireGuard and the devices are real. Registries are simulated.
"""

import asyncio
import logging
import multiprocessing
import subprocess
from ctypes import CDLL

from msgspec.structs import replace

from hostnet.namespaces import ip, machine, within
from lucos.actors.links import Arrange, Neighbour, Segment
from lucos.cluster import pki
from lucos.cluster.key_exchange import KeyExchange
from lucos.cluster.site_entry import describe
from lucos.control.federation.directory import Directory, sign
from lucos.environments.addresses.ve_networks import with_addresses
from lucos.environments.records.spans import SPANS, Span
from lucos.hostnet.links import LinuxLinks
from lucos.model import Network, VirtualEnvironment, VmSpec
from lucos.networks.messages import NETWORKS
from lucos.networks.spanning import HostReport, LocalNetworks
from lucos.sites.networks.controller import SiteNetworks
from support.cells.agent import CellAgent

NETWORK, PRIVATE = 7, "192.168.1.2"
_NEW_MOUNTS = 0x20000
_ROUTER = """sysctl -qw net.ipv4.ip_forward=1; nft 'table ip router {
  chain out { type nat hook postrouting priority srcnat; oifname eth0 masquerade random; }
  chain through { type filter hook forward priority 0; }; }'"""


def sh(pid, line):
    with within(pid):
        return subprocess.check_output(["sh", "-ec", line], text=True)


class Site:
    """Its host or router is 203.0.113.NUMBER. An `ipv6` host listens on its IPv6 address only."""

    def __init__(self, stack, folder, name, number, *, hidden=False, ipv6=False):
        self.name, self._stack, address = name, stack, f"203.0.113.{number}"
        self.host = self.router = machine(stack, name, f"{address}/24")
        ip(f"link set {name} master wan\n")
        ip(f"address add fd00::{number}/64 dev eth0 nodad\n", self.router)
        if hidden:
            self.host = machine(stack, "lan", f"{PRIVATE}/24", "route add default via 192.168.1.1")
            ip(f"link set lan netns {self.router}\n")
            ip("link set lan up\naddress add 192.168.1.1/24 dev lan\n", self.router)
            sh(self.router, _ROUTER)
        sh(self.host, "sysctl -qw net.ipv4.conf.all.rp_filter=1")
        listen = PRIVATE if hidden else f"fd00::{number}" if ipv6 else address
        self._pipe, pipe = multiprocessing.Pipe()

        def run():
            with within(self.host):
                assert CDLL(None).unshare(_NEW_MOUNTS) == 0  # wireguard-go has its socket in /run
                subprocess.run("mount --make-rprivate / && mount -t tmpfs run /run", shell=True, check=True)
                asyncio.run(_Agent(folder / name, name, listen).obey(pipe))

        self.agent = multiprocessing.get_context("fork").Process(target=run)
        self.agent.start()
        pipe.close()
        stack.callback(self.agent.kill)
        self.entry = self.ask("entry", number - 1, hidden)

    def ask(self, method, *arguments):
        self._pipe.send((method, arguments))
        return self._pipe.recv()

    def start_guest(self, span):
        nic = span.spec(f"shop.{self.name}").interface
        self.ask("share", span, nic)
        self.guest = machine(self._stack, "vm", nic.addresses[0])
        self.address = nic.addresses[0].partition("/")[0]
        ip(f"link set eth0 address {nic.mac} mtu {nic.mtu}\n", self.guest)
        ip(f"link set vm netns {self.host}\n")
        ip(f"link set vm mtu {nic.mtu} master luc-{NETWORK} up\n", self.host)


def federate(*sites):
    for site in sites:
        site.ask("install", [each.entry for each in sites])


def share_network(*sites, mtu):
    """Give each site one guest."""
    vms = tuple(VmSpec(f"shop.{site.name}", "shop", "mini") for site in sites)
    shop = VirtualEnvironment("shop", vms, network=Network("10.1.0.0/24", number=NETWORK, mtu=mtu))
    for site in sites:
        site.start_guest(Span("1", tuple(each.name for each in sites), with_addresses(shop, {})))


class _Agent:
    """Stands in for the networks tracker."""

    def __init__(self, folder, name, address):
        self._folder, self._name, self._address = folder, name, address

    async def obey(self, pipe):
        self._agent = CellAgent(self._folder, self._name, self._address, 1)
        while True:
            method, arguments = await asyncio.to_thread(pipe.recv)
            pipe.send(await getattr(self, method)(*arguments))

    async def entry(self, number, hidden):
        cell = (await describe(self._agent, self._name, number)).cell
        cell = replace(cell, hidden=True, addresses=()) if hidden else cell
        return sign(cell, pki.read_authority(self._folder).key)

    async def install(self, entries):
        numbers = {entry.cell.name: entry.cell.number for entry in entries}
        await self._agent.sites.install(Directory(self._name, entries[0].cell.name, numbers), entries)

    async def share(self, span, nic):
        agent, arranged = self._agent, asyncio.Event()
        self._keys = KeyExchange(agent.config, None, list, dict, logging.error)
        links = LinuxLinks(lambda *_: arranged.set(), cover=self._keys.cover)

        def arrange(foreign, _sender):
            others = tuple(Neighbour(mac, (), each.host) for mac, each in foreign.nics(NETWORK).items())
            segment = Segment(NETWORK, nic.mtu, "", others)
            links.receive(
                Arrange(1, self._address, (segment,), (self._address,), foreign=foreign.hosts), "me"
            )

        await SPANS.put(agent, "shop", span)
        agent.runtime.direct_ports[NETWORKS] = arrange
        agent.controllers.start(self._keys)
        self._local = LocalNetworks({NETWORK: "shop"}, {NETWORK: HostReport((nic.mac,))})
        self._start()
        await arranged.wait()

    def _start(self):
        self._networks = SiteNetworks(self._agent, self._agent.sites, self._keys)
        self._agent.controllers.start(self._networks)
        self._networks._set_local(self._local, f"h1/{NETWORKS}")

    async def restart(self):
        await self._networks.close()
        self._start()

    async def doctor(self):
        return "\n".join(f"{f.status.name}: {f.text}" for f in await self._networks.findings())

    async def fix(self):
        (finding,) = await self._networks.findings()
        return finding.fix

    async def run(self, line):
        return subprocess.check_output(["sh", "-ec", line], text=True)

"""A head office behind a port forward and two shops, all on 192.168.1.0/24, behind masquerading routers."""

import asyncio
import os
import socket
import subprocess
import tempfile
from contextlib import AsyncExitStack, ExitStack, suppress
from copy import copy
from pathlib import Path
from threading import Thread

import pytest
from msgspec.structs import replace
from test_site_relays import echo

from hostnet.namespaces import ip, machine, run_apart, within
from lucos.api import requests
from lucos.common.errors import Unreachable
from lucos.control.federation import relay, resumption
from lucos.control.federation.service import Sites
from lucos.lab.processes import PATIENCE_S, wait_until
from lucos.sites.tls_link import TlsLink
from support.cells import Cells

pytestmark = [pytest.mark.slow, pytest.mark.skipif(os.geteuid() != 0, reason="makes network namespaces")]

HOSTS = ("192.168.1.10", "192.168.1.11")
DNS = {"office.test": "203.0.113.1"}
ROUTER = """table ip router {
    chain out { type nat hook postrouting priority srcnat; oifname eth0 masquerade random; }
    chain in { type nat hook prerouting priority dstnat; %s }
    chain own { type filter hook input priority 0; policy drop; }
}"""
COUNT_DIALS = """table ip lan {
    chain out { type filter hook output priority 0; ip daddr 192.168.1.0/24 tcp dport 7416 counter; }
}"""


def test_sites_behind_routers_reach_each_host_of_each_other():
    run_apart(__file__)


def resolve(name):
    if name not in DNS:
        raise socket.gaierror
    return DNS[name]


def nft(pid, rules):
    with within(pid):
        return subprocess.check_output(["nft", "-f-"], input=rules, text=True)


class Site:
    """Two hosts, whose event loop runs in the namespace of the site's LAN."""

    def __init__(self, stack, folder, name, public, forward=""):
        self.name, self.router = name, machine(stack, name, f"{public}/24")
        ip(f"link set {name} master internet\n")
        with within(self.router):
            self.lan = machine(stack, "lan", f"{HOSTS[0]}/24", "route add default via 192.168.1.1")
            ip("address add 192.168.1.1/24 dev lan\n")
            Path("/proc/sys/net/ipv4/ip_forward").write_text("1")
        ip(f"address add {HOSTS[1]}/24 dev eth0\n", self.lan)
        nft(self.router, ROUTER % forward)
        nft(self.lan, COUNT_DIALS)
        self._loop = asyncio.new_event_loop()
        with within(self.lan):
            Thread(target=self._loop.run_forever, daemon=True).start()
        self.net = Cells(folder / name, AsyncExitStack(), 1)
        self.agent = self.run(self.net.create(name, HOSTS[0]))

    def run(self, work):
        return asyncio.run_coroutine_threadsafe(work, self._loop).result(PATIENCE_S)

    async def add_second_host(self):
        second, config, (member,) = copy(self.agent), self.agent.config, self.agent.members()
        second.config = replace(config, agent=replace(config.agent, listen=HOSTS[1]))
        self.agent.members = lambda: [member, replace(member, node="h2", address=HOSTS[1])]
        self.hosts = [self.agent.sites, Sites(second, TlsLink)]
        for address, host in zip(HOSTS, self.hosts, strict=True):
            host.answer("who", str, lambda peer, _, at=address: asyncio.sleep(0, f"{peer} {self.name} {at}"))
            await host.refresh()

    def reaches(self, other):
        with suppress(Unreachable):
            for host in self.hosts:
                for at in HOSTS:
                    answer = self.run(host.call(other.name, "who", "", str, address=f"{at}:7416"))
                    assert answer == f"{self.name} {other.name} {at}"
            return True
        return False


def story(stack, folder):
    ip("link add internet type bridge\nlink set internet up\n")
    forward = f"iifname eth0 tcp dport {{ 7413, 7416 }} dnat to {HOSTS[0]};"
    office = Site(stack, folder, "hq", "203.0.113.1", forward)
    shops = [Site(stack, folder, f"shop{n}", f"203.0.113.1{n}") for n in (1, 2)]
    _, token = office.run(office.net.invite("hq"))
    for shop in shops:
        printed = shop.run(shop.agent.call(requests.SiteJoin("office.test", token)))
        assert "reach it through relays" in printed[0]
        assert not any(row.error for row in office.run(office.agent.call(requests.SiteLs())))
    sites = [office, *shops]
    for site in sites:
        site.run(site.net.exchange())
    assert "packets 0 " in nft(office.lan, "list table ip lan")
    for site in sites:
        site.run(site.add_second_host())

    def connected():
        return all(one.reaches(other) for one in sites for other in sites if one is not other)

    wait_until(connected, PATIENCE_S, "all hosts")
    for site in (office, shops[1]):
        site.hosts[1].serve("echo", echo)
    streams = [
        shops[0].run(shops[0].hosts[0].open(name, "echo", f"{HOSTS[1]}:7416", resumable=True))
        for name in ("hq", "shop2")
    ]
    # Masquerading forgets its connections when the address is removed, even if the same one returns.
    for address in ("203.0.113.11", "203.0.113.99"):
        ip(f"address flush dev eth0\naddress add {address}/24 dev eth0\n", shops[0].router)
        wait_until(connected, PATIENCE_S, f"the shop at {address}")
        for stream in streams:
            shops[0].run(stream.write(address.encode()))
            assert shops[0].run(stream.read()) == address.encode()

    ip("address flush dev eth0\naddress add 203.0.113.2/24 dev eth0\n", office.router)
    DNS["office.test"] = "203.0.113.2"
    wait_until(connected, PATIENCE_S, "the office at its new address")
    DNS.clear()
    wait_until(connected, PATIENCE_S, "the office without DNS")

    office.run(office.hosts[0].close())
    for site in (office, shops[0]):
        with pytest.raises(Unreachable, match="its relay is lost"):
            site.run(site.hosts[1].call("shop2", "who", "", str, PATIENCE_S))
    office.run(office.hosts[0].refresh())
    wait_until(connected, PATIENCE_S, "the restarted relay")

    for host in sites.pop(0).hosts:
        office.run(host.close())
    for shop in shops:
        shop.run(shop.agent.sites.set_primary("shop1"))
    nft(shops[0].router, f"add rule ip router in {forward}")
    _, token = shops[0].run(shops[0].net.invite("shop1"))
    shops[1].run(shops[1].agent.call(requests.SiteJoin("203.0.113.99", token)))
    for shop in shops:
        shop.run(shop.hosts[1].refresh())
    wait_until(connected, PATIENCE_S, "a shop in place of the lost office")


if __name__ == "__main__":
    socket.gethostbyname, lookup = resolve, socket.getaddrinfo
    socket.getaddrinfo = lambda host, *more, **options: lookup(DNS.get(host, host), *more, **options)
    relay.HEARTBEAT_S, relay.REPLY_S = 0.5, 2.0
    resumption.HEARTBEAT_S, resumption.SILENT_S = 0.5, 3.0
    with tempfile.TemporaryDirectory() as temporary, ExitStack() as held:
        story(held, Path(temporary))

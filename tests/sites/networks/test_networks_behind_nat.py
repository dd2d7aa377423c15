"""Guests talk through real WireGuard and masquerading routers. Both shops' hosts are 192.168.1.2."""

import os
import signal
import socket
import struct
from contextlib import ExitStack, suppress
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

from hostnet.namespaces import ip, reaches, run_apart, within
from lucos.lab.processes import wait_until
from lucos.networks import encryption
from lucos.sites.networks import paths
from support.routed_sites import Site, federate, sh, share_network

MTU = 1450  # too large for the tunnel, as in a VE that began in one site
SECRET = b"the guests' secret".ljust(MTU - 28)
PATIENCE_S = 120.0


def talk(one, other, when):
    """A full frame arrives in each direction, and only once."""
    for sender, receiver in ((one, other), (other, one)):
        wait_until(lambda s=sender, r=receiver: reaches(s.guest, r.address), PATIENCE_S, when)
        assert copies(sender.guest, receiver.guest, receiver.address) == 1, when


def copies(sender, receiver, address, patience_s=10.0):
    count = 0
    with within(receiver), socket.socket(type=socket.SOCK_DGRAM) as server, suppress(TimeoutError):
        server.bind((address, 9))
        server.settimeout(patience_s)
        with within(sender), socket.socket(type=socket.SOCK_DGRAM) as client:
            client.setsockopt(socket.SOL_SOCKET, socket.SO_BROADCAST, 1)
            client.sendto(SECRET, (address, 9))
        while count < 2 and server.recv(MTU) == SECRET:
            count += 1
            server.settimeout(0.2)
    return count


def doctor_says(site, text):
    wait_until(lambda: text in site.ask("doctor"), PATIENCE_S, f"the finding {text!r}")


def forget_nat_table(site):
    netfilter, delete_conntrack, request_with_ack = 12, 0x102, 5
    with within(site.router), socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, netfilter) as kernel:
        kernel.send(struct.pack("IHH12x", 20, delete_conntrack, request_with_ack))
        assert kernel.recv(100)[16:20] == bytes(4)


def renumber(site):
    ip("address flush dev eth0\naddress add 203.0.113.99/24 dev eth0\n", site.router)


def two_shops(new_site):
    hq, depot = new_site("hq", 1), new_site("depot", 2)
    east, west = new_site("east", 3, hidden=True), new_site("west", 4, hidden=True)
    federate(hq, depot, east, west)
    share_network(east, west, mtu=MTU)
    talk(east, west, "a relay that is no member")
    for shop in (east, west):
        assert shop.ask("doctor").endswith("over the site link")
        assert "192.168" not in shop.ask("run", "wg show lucwg dump")

    with socket.socket(socket.AF_PACKET, socket.SOCK_RAW) as capture:
        capture.bind(("east", 3))
        capture.setblocking(False)
        talk(east, west, "a capture")
        passed = b""
        with suppress(BlockingIOError):
            while True:
                passed += capture.recv(2**16)
    assert len(passed) > 2 * MTU
    assert SECRET.strip() not in passed

    renumber(east)
    talk(east, west, "a new public address")
    forget_nat_table(west)
    talk(east, west, "an empty NAT table")
    for shop in (east, west):
        shop.ask("restart")
        talk(east, west, "a new agent")
    ip("link set hq down\n")
    talk(east, west, "the second relay")
    depot.agent.kill()
    doctor_says(west, "VMs may not reach")
    ip("link set hq up\n")
    talk(east, west, "the first relay again")


def a_shop_and_two_offices(new_site):
    hq, depot, shop = new_site("hq", 1), new_site("depot", 2), new_site("east", 3, hidden=True)
    federate(hq, depot, shop)
    share_network(hq, depot, shop, mtu=MTU)
    for one, other in ((hq, depot), (hq, shop), (depot, shop)):
        talk(one, other, "the tunnels")
    assert copies(shop.guest, hq.guest, "10.1.0.255") == 1, "no host passes a broadcast on"
    for site in (hq, depot, shop):
        os.kill(site.agent.pid, signal.SIGSTOP)
    renumber(shop)
    talk(hq, shop, "a new public address, without agents")
    forget_nat_table(shop)
    talk(hq, shop, "an empty NAT table, without agents")

    alias = sh(hq.host, "ip -br -4 address show lucwg to 240.0.0.0/4").split()[-1].partition("/")[0]
    ip("rule add priority 1 ipproto udp dport 9 lookup 7413\n", shop.host)
    assert not copies(shop.host, hq.host, alias, patience_s=1.0), "another port of the host"
    sh(hq.host, "nft delete table inet luc_wg")
    assert copies(shop.host, hq.host, alias)


def blocked_udp(new_site):
    paths.CHECK_S, paths.PROBE_EVERY_S = 6.0, 0.0
    hq, shop = new_site("hq", 1), new_site("east", 2, hidden=True)
    sh(shop.router, "nft add rule ip router through ip protocol udp drop")
    federate(hq, shop)
    share_network(hq, shop, mtu=MTU)
    talk(hq, shop, "the site link")
    doctor_says(shop, "WARNING: the traffic of VMs to the host 203.0.113.1 of hq takes the slower site link")
    sh(shop.router, "nft flush chain ip router through")
    ip("link del lucwg\n", shop.host)  # the next handshake would come after two minutes
    doctor_says(shop, "OK: ")
    os.kill(hq.agent.pid, signal.SIGSTOP)
    talk(hq, shop, "UDP again")


def two_ip_versions(new_site):
    hq, depot = new_site("hq", 1), new_site("depot", 2, ipv6=True)
    federate(hq, depot)
    share_network(hq, depot, mtu=MTU)
    talk(hq, depot, "the tunnel")
    assert hq.ask("doctor") == "OK: the traffic of VMs is encrypted to 1 host of depot"

    firewall = "table inet filter { chain input { type filter hook input priority 0; iifname lucwg drop; }; }"
    sh(hq.host, f"nft '{firewall}'; nft reset counters")
    assert not reaches(depot.guest, hq.address)
    sh(hq.host, hq.ask("fix"))
    talk(hq, depot, "the rule that luc doctor names")


@pytest.mark.skipif(os.geteuid() != 0, reason="makes network namespaces")
@pytest.mark.slow
@pytest.mark.parametrize("story", [two_ip_versions, a_shop_and_two_offices, blocked_udp, two_shops])
def test_guests_reach_each_other(story, monkeypatch):
    monkeypatch.setenv("STORY", story.__name__)
    run_apart(__file__)


if __name__ == "__main__":
    encryption.KEEPALIVE_S, paths.HEARTBEAT_S, paths.SILENT_MAX_S = 2, 1.0, 5.0
    with ExitStack() as stack:
        folder = Path(stack.enter_context(TemporaryDirectory()))
        ip("link add wan up type bridge\n")
        globals()[os.environ["STORY"]](lambda *place, **kind: Site(stack, folder, *place, **kind))

"""What uplinks and LANs keep from guests: real packets, between namespaces that have no route out."""

from __future__ import annotations

import asyncio
import os
import socket
import subprocess
import tempfile
import time
from contextlib import ExitStack, closing
from pathlib import Path
from types import SimpleNamespace

import pytest

from hostnet.namespaces import ip, machine, run_apart, within
from lucos.actors.links import Arrange, Arranged, LanGuest, Segment
from lucos.actors.ports import RegistryReply
from lucos.actors.real.sqlite_registry import SqliteRecords
from lucos.agent.guests.uplinks import UplinkSync, read_hosts
from lucos.common.errors import Unreachable
from lucos.control.config import AgentConfig, Identity
from lucos.hostnet import links as linux
from lucos.hostnet.taps import lan_tap, ve_tap
from lucos.lab.processes import PATIENCE_S
from lucos.model import lan_mac, mac_of
from lucos.networks.settings import NETWORK_SETTINGS, NetworkSettings

HERE, PEER, SECOND = "10.0.0.1", "10.0.0.2", "10.70.0.2"
OPEN, NAS, RESOLVER, LINK_LOCAL = "10.20.0.9", "10.20.1.5", "10.20.1.53", "169.254.77.1"


@pytest.mark.skipif(os.geteuid() != 0, reason="makes network namespaces")
def test_guests_reach_only_what_is_meant_for_them() -> None:
    run_apart(__file__)


def socket_of(stack: ExitStack, pid: int, address: tuple, kind=socket.SOCK_DGRAM, family=socket.AF_INET):
    with within(pid):
        made = stack.enter_context(socket.socket(family, kind))
        made.bind(address)
    made.settimeout(PATIENCE_S)
    return made


class Host:
    """The links of an agent, with a real registry. `records` None: the registry is unreachable."""

    def __init__(self, node: str, folder: Path, records) -> None:
        (folder / node).mkdir(exist_ok=True)
        self.node, self.records, self.runtime = node, records, SimpleNamespace(ask=self.ask)
        self.config = AgentConfig(Identity(node, HERE, state_dir=str(folder / node)))
        self.answers = asyncio.Queue()
        self.links = linux.LinuxLinks(lambda _, message: self.answers.put_nowait(message))
        self.sync = UplinkSync(self, self.links)

    async def ask(self, _to, question, _timeout_s) -> RegistryReply:
        if self.records is None:
            raise Unreachable("no registry")
        return self.records.answer(question(1), time.monotonic() + PATIENCE_S)

    async def arrange(self, *segments: Segment, lan=()) -> None:
        self.links.receive(Arrange(1, HERE, segments, (HERE, PEER), lan_guests=lan), "networks")
        assert await self.answers.get() == Arranged(1)


async def uplinks(stack: ExitStack, folder: Path) -> None:
    records = stack.enter_context(closing(SqliteRecords(folder / "registry.db")))
    h1, h2 = Host("h1", folder, records), Host("h2", folder, records)
    outside = machine(stack, "eth0", f"{PEER}/24", f"address add {SECOND}/24 dev eth0")
    ip("link set eth0 address 02:00:00:00:00:09\n", outside)
    with within(outside):
        await h2.sync.update()
    # From here on the namespace also plays the machines that are no hosts.
    ip("".join(f"address add {each} dev eth0\n" for each in (OPEN, NAS, RESOLVER, LINK_LOCAL)), outside)
    ip(f"link set lo up\naddress add {HERE}/24 dev eth0\nroute add default via {PEER}\n")
    uplink = Segment(7, 1450, "10.1.0.1/24")
    await h1.arrange(uplink)
    guest = machine(stack, "vm7", "10.1.0.2/24", "route add default via 10.1.0.1")
    ip("link set vm7 master luc-7\n")
    server, client = socket_of(stack, outside, ("", 53)), socket_of(stack, guest, ("", 700))

    def reached(*addresses: str, sender=client) -> set[str]:
        """Packets stay in order, so one to an open address ends the wait."""
        for address in addresses:
            sender.sendto(address.encode(), (address, 53))
        client.sendto(b"end", (OPEN, 53))
        return set(iter(lambda: server.recv(99).decode(), "end"))

    client.sendto(b"mount", (NAS, 53))
    nfs = socket_of(stack, outside, (NAS, 2049), socket.SOCK_STREAM)
    nfs.listen()
    socket_of(stack, guest, ("", 700), socket.SOCK_STREAM).connect((NAS, 2049))
    for address, port in (server.recvfrom(99)[1], stack.enter_context(nfs.accept()[0]).getpeername()):
        assert (address, port >= 1024) == (HERE, True)

    assert reached(PEER, SECOND, NAS, LINK_LOCAL) == {SECOND, NAS}
    await h1.sync.update()
    assert reached(PEER, SECOND, NAS, LINK_LOCAL) == {NAS}
    reported = await read_hosts(h1)
    assert reported["h1"].addresses == (HERE,)
    assert reported["h1"].routes == ("10.0.0.0/24", f"{RESOLVER}/32")

    # As Docker publishes the port of a container at the host's address.
    chain = f"chain c {{ type nat hook prerouting priority -100; ip daddr {HERE} dnat to {OPEN}; }}"
    subprocess.run(["nft", f"table ip other {{ {chain}; }}"], check=True)
    assert not reached(HERE)
    ip("address add 10.0.0.77 dev eth0\n", guest)
    assert not reached("10.1.0.1", sender=socket_of(stack, guest, ("10.0.0.77", 0))), "a forged source"

    settings = NetworkSettings().with_rule("10.20.0.0/16", deny=True).with_rule(OPEN, deny=False)
    settings = settings.with_rule(LINK_LOCAL, deny=False)
    await NETWORK_SETTINGS.put(h1, "", settings)
    await h1.sync.update()
    assert reached(NAS, RESOLVER, "10.1.0.1", LINK_LOCAL) == {"10.1.0.1", LINK_LOCAL}, "DNS still works"
    assert [name for name, host in (await read_hosts(h1)).items() if host.loaded == settings.digest] == ["h1"]

    await h1.links.close()
    h1 = Host("h1", folder, None)
    await h1.sync.restore()
    await h1.arrange(uplink)
    assert not reached(NAS, SECOND)
    await h1.links.close()

    # IPv6 leads neither through the host nor to it, also where the host is a router.
    Path("/proc/sys/net/ipv6/conf/all/forwarding").write_text("1")
    ip("address add fd09::2/64 dev eth0 nodad\n", outside)
    ip("address add fd09::1/64 dev eth0 nodad\naddress add fe80::1/64 dev luc-7 nodad\n")
    ip("neigh replace fd09::2 lladdr 02:00:00:00:00:09 dev eth0\n")
    ip(f"address add fd01::2/64 dev eth0 nodad\nneigh add fe80::1 lladdr {mac_of(7, 1)} dev eth0\n", guest)
    ip("route add ::/0 via fe80::1 dev eth0\n", guest)
    servers = [socket_of(stack, pid, ("::", 54), family=socket.AF_INET6) for pid in (outside, os.getpid())]
    client6 = socket_of(stack, guest, ("fd01::2", 0), family=socket.AF_INET6)
    client6.setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, b"eth0")
    for word in (b"filtered", b"open"):
        for address in ("fd09::2", "fe80::1"):
            client6.sendto(word, (address, 54))
        if word == b"filtered":
            reached()
            subprocess.run(["nft", "delete table inet luc"], check=True)
    assert [each.recv(99) for each in servers] == [b"open"] * 2


TAGS = ("81000014", "88a80014", "81000000", "88a8e000", "8100000081000000")


def passing_tags(stack: ExitStack, source: int, target: int, mac: str) -> set[str]:
    """The VLAN tags under which an ARP probe or an IPv6 packet from :: arrives. Both pass untagged."""
    sender, receiver = (
        socket_of(stack, pid, ("eth0", 3), socket.SOCK_RAW, socket.AF_PACKET) for pid in (source, target)
    )
    own = mac.replace(":", "")
    arp = f"0806 0001080006040001 {own} {'00' * 14}"
    ipv6 = f"86dd 6000000000303bff {'00' * 16} ff02{'00' * 13}01"
    for tags, packet in (*((tags, packet) for tags in TAGS for packet in (arp, ipv6)), ("", arp)):
        sender.send(bytes.fromhex(f"{'ff' * 6} {own} {tags} {packet}") + f"tags={tags}".ljust(48).encode())
    found = set()
    while "" not in found:
        _, marked, tags = receiver.recv(2000).partition(b"tags=")
        found |= {tags.decode().strip()} if marked else set()
    return found - {""}


async def vlans(stack: ExitStack, folder: Path) -> None:
    def plugged(port: str, bridge: str, address: str) -> int:
        pid = machine(stack, port, address)
        ip(f"link set {port} master {bridge}\n")
        return pid

    host, mac = Host("h1", folder, None), lan_mac(1)
    own = {mac_of(8, n): (f"10.2.0.{n}/24",) for n in (2, 3)}
    await host.arrange(Segment(8, 1450, own=own), lan=(LanGuest(mac, "192.0.2.50"),))
    ip("link add lucl-office type bridge forward_delay 0 mcast_snooping 0\nlink set lucl-office up\n")
    trunk = plugged("trunk", "lucl-office", "192.0.2.1/24")
    guest = plugged(lan_tap(mac), "lucl-office", "192.0.2.50/24")
    one, two = (plugged(ve_tap(each), "luc-8", own[each][0]) for each in own)
    assert passing_tags(stack, guest, trunk, mac) == set()
    assert passing_tags(stack, trunk, guest, lan_mac(2)) == {*TAGS[2:]}, "VLAN 0 only carries a priority"
    assert passing_tags(stack, one, two, mac_of(8, 2)) == {*TAGS[:2]}, "a VE may have VLANs of its own"
    await host.links.close()


if __name__ == "__main__":
    os.sched_setaffinity(0, {min(os.sched_getaffinity(0))})  # each CPU has its own queue of packets
    linux.find_resolver = lambda: RESOLVER
    with ExitStack() as everything, tempfile.TemporaryDirectory() as state:
        asyncio.run(uplinks(everything, Path(state)))
        asyncio.run(vlans(everything, Path(state)))

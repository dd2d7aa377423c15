"""The Links port on Linux: a bridge and a VXLAN device for each network, managed with `ip` and `bridge`.

A host's VMs attach to the bridge `luc-NUMBER`, and `lucvx-NUMBER` carries their frames to other hosts. There
is no MAC learning: forwarding entries say where each VM is, and the bridge answers ARP and neighbour
discovery for remote VMs. Broadcasts and frames without an entry go to all hosts of the network. A host talks
to VMs through `luc-NUMBERh`, which is attached to the bridge like a VM (through `lucp-NUMBER`).

Frames to the alias of a host leave through a second VXLAN device, `lucva-NUMBER`, as they need another source
address. The bridge passes no frames between the two.
"""

from __future__ import annotations

import asyncio
import logging
import re
from collections.abc import Awaitable, Callable, Iterable, Iterator
from contextlib import suppress
from functools import partial
from ipaddress import IPv4Address, IPv4Network
from pathlib import Path
from shutil import which
from typing import Any

from lucos.actors import Message
from lucos.actors.links import (
    AnnounceStations,
    Arrange,
    Arranged,
    Check,
    Checked,
    Drops,
    FindDrops,
    FindLeases,
    FindListeners,
    FindNeighbours,
    FindPlace,
    FindStations,
    HaveAddress,
    KnowNames,
    Leases,
    Listeners,
    Neighbour,
    Neighbours,
    Segment,
    Stations,
)
from lucos.common.errors import LucError, OperationFailed
from lucos.common.tasks import Tasks, cancel_and_wait
from lucos.hostnet import dhcp6
from lucos.hostnet.dhcp import DhcpServer
from lucos.hostnet.etc_hosts import write_names
from lucos.hostnet.firewall import allow_rules, mss_clamp
from lucos.hostnet.firewall.antispoofing import tap_rules
from lucos.hostnet.firewall.forwarding import IPV6, Forwarding, switch_on
from lucos.hostnet.firewall.host_rules import (
    ALIAS_PORT,
    DEFAULT_FILTER,
    HOST_PORTS,
    NOTHING,
    VXLAN_PORT,
    Closed,
    UplinkFilter,
    find_resolver,
    rules_for,
)
from lucos.hostnet.firewall.lan_filter import drops, leases
from lucos.hostnet.firewall.table_watch import TableWatch
from lucos.hostnet.firewall.udp_flows import UdpFlows
from lucos.hostnet.floating_ips import answer_place
from lucos.hostnet.lan_bridges import ip
from lucos.hostnet.programs import read, run
from lucos.hostnet.qos import Queues, rate_rules
from lucos.hostnet.stations import announce, stations_behind
from lucos.hostnet.taps import link_local
from lucos.hostnet.traffic.meter import TrafficMeter
from lucos.hostnet.update_batches import UpdateBatcher
from lucos.hostnet.vm_connections import answers, listeners, takes_udp
from lucos.model import mac_at, mac_of
from lucos.model.host_port import is_address
from lucos.model.ve.network import UDP
from lucos.networks.aliases import is_alias
from lucos.networks.settings import HostNetworks
from lucos.networks.traffic import NEAR
from lucos.networks.underlay import MTU_USUAL

log = logging.getLogger("lucos.links")

GATEWAY = 1
_OURS = re.compile(r"luc(vx|va|p)?-\d+h?\Z")
_ALL_HOSTS_MAC = "00:00:00:00:00:00"
_TRIES = 3
_REPORTED_MAX = 256
# Shorter prefixes stand for a default route, as 0.0.0.0/1 of a VPN does.
_ROUTE_PREFIX_MIN = 8
_DEVICES = ("bridge", "vxlan", "aliases", "host")
# Prefer the host device: from the gateway address a host reaches only its own VMs.
# A LAN with the same IPv6 range keeps it: routes from advertisements have 1024.
_METRICS = {"host": 1000, "gateway": 2000, "host6": 2000}
_BATCHES = {"links": "ip", "forwarding": "bridge", "neighbours": "ip"}

# Actual or desired kernel state: ("vxlan", device) -> address and MTU, ("mac", device, MAC, host), etc.
Entry = tuple[str, ...]
Entries = dict[Entry, str]
Deliver = Callable[[str, Message], None]


def bridge_of(network: int) -> str:
    """The bridge that VMs of a network are connected to, the same on every host."""
    return f"luc-{network}"


def host_device(network: int) -> str:
    """The device through which a host talks to the VMs of a network."""
    return f"luc-{network}h"


def links_with(address: str) -> list[dict[str, Any]]:
    """The interfaces that have this address, as `ip -j` describes them."""
    return ip("address", "show", "to", address)


def link_mtu(address: str) -> int:
    """The MTU in bytes of the interface that has this address, or the usual MTU if none has it."""
    return min((int(link["mtu"]) for link in links_with(address)), default=MTU_USUAL)


async def host_networks() -> HostNetworks:
    """This host's addresses, its name server, and the largest networks of its main routing table."""
    links = [link for link in await read("ip", "-4", "address", "show") if not _OURS.match(link["ifname"])]
    addresses = {IPv4Address(entry["local"]) for link in links for entry in link["addr_info"]}
    table = await read("ip", "-4", "route", "show")
    targets = {route["dst"] for route in table if not _OURS.match(route.get("dev", ""))} | {find_resolver()}
    routes = sorted(map(IPv4Network, targets - {"default", ""}), key=lambda route: (route.prefixlen, route))
    return HostNetworks(
        tuple(str(address) for address in sorted(addresses) if not address.is_loopback)[:_REPORTED_MAX],
        tuple(str(route) for route in routes if route.prefixlen >= _ROUTE_PREFIX_MIN)[:_REPORTED_MAX],
    )


def tables_of(
    request: Arrange,
    hosts: Iterable[str],
    ports: Iterable[int],
    closed: Closed,
    denied: UplinkFilter = DEFAULT_FILTER,
) -> tuple[str, ...]:
    """All nftables tables of a host. `hosts` are additional addresses of the cluster's hosts."""
    segments = request.segments
    return (
        rules_for(
            {bridge_of(segment.network): segment.gateway for segment in segments},
            sorted(host for host in {*request.hosts, *hosts} if is_address(host)),
            find_resolver(),
            ports=ports,
            closed=closed,
            passing=request.passing,
            denied=denied,
            foreign=request.foreign,
        ),
        allow_rules.access_rules(segments),
        tap_rules(segments, request.lan_guests),
        mss_clamp.mss_rules(segments),
        allow_rules.lan_access_rules(request.lan_guests),
        rate_rules(request.rates),
    )


def entries_of(address: str, segments: Iterable[Segment]) -> Entries:
    """The desired entries of a host that other hosts reach at `address`."""
    found: Entries = {}
    for segment in segments:
        bridge, vxlan = bridge_of(segment.network), f"lucvx-{segment.network}"
        found["bridge", bridge] = f"{mac_of(segment.network, GATEWAY)} {segment.mtu}"
        found["vxlan", vxlan] = f"{address} {segment.mtu}"
        if segment.gateway:
            found["address", bridge, segment.gateway] = str(_METRICS["gateway"])
        if segment.host:
            device = host_device(segment.network)
            found["host", device] = f"{mac_at(segment.network, segment.host)} {segment.mtu}"
            found["address", device, segment.host] = str(_METRICS["host"])
            if segment.host6 and IPV6.exists():
                # The kernel needs a link-local address to probe its neighbours.
                for own in (segment.host6, f"{link_local(mac_at(segment.network, segment.host))}/64"):
                    found["address", device, own] = str(_METRICS["host6"])
        for neighbour in segment.neighbours:
            if not is_address(neighbour.host):
                continue
            device = vxlan
            if is_alias(neighbour.host, address):
                device = f"lucva-{segment.network}"
                found["aliases", device] = str(segment.mtu)
            found["flood", device, neighbour.host] = ""
            found["mac", device, neighbour.mac] = neighbour.host
            found.update({("ip", bridge, ip): neighbour.mac for ip in neighbour.addresses})
    return found


def _neighbours_of(entries: Entries) -> dict[int, tuple[Neighbour, ...]]:
    addresses: dict[tuple[str, str], list[str]] = {}  # by bridge and MAC address
    for key, mac in entries.items():
        if key[0] == "ip":
            addresses.setdefault((key[1], mac), []).append(key[2])
    found: dict[int, list[Neighbour]] = {}
    for key, host in entries.items():
        if key[0] == "mac":
            network, mac = int(key[1].partition("-")[2]), key[2]
            ips = tuple(addresses.get((bridge_of(network), mac), ()))
            found.setdefault(network, []).append(Neighbour(mac, ips, host))
    return {network: tuple(neighbours) for network, neighbours in found.items()}


def commands(have: Entries, want: Entries) -> list[tuple[str, str]]:
    """The commands that turn `have` into `want`, as (batch, line), in the order of `_BATCHES`."""
    lost = {key[1] for key, value in have.items() if key[0] in _DEVICES and want.get(key) != value}
    lines = [("links", f"link del {device}") for device in sorted(lost)]
    kept = {key: value for key, value in have.items() if key[1] not in lost}
    lines += [line for key in kept if key not in want for line in _without(*key)]
    lines += [line for key, value in want.items() if kept.get(key) != value for line in _with(key, value)]
    return sorted(lines, key=lambda line: list(_BATCHES).index(line[0]))


def batches(lines: list[tuple[str, str]]) -> Iterator[tuple[str, str]]:
    """The `commands` as input of `PROGRAM -batch`, each with its program."""
    for batch, program in _BATCHES.items():
        if given := "".join(f"{line}\n" for name, line in lines if name == batch):
            yield program, given


def _without(kind: str, device: str, what: str) -> Iterator[tuple[str, str]]:
    if kind == "ip":
        yield "neighbours", f"neigh del {what} dev {device}"
    elif kind == "address":
        yield "links", f"address del {what} dev {device}"
    elif kind == "flood":
        yield "forwarding", f"fdb del {_ALL_HOSTS_MAC} dev {device} dst {what} self"
    else:
        yield "forwarding", f"fdb del {what} dev {device} self"
        # If the VM came here and has sent a frame, this entry has already moved to the VM's own port.
        yield "forwarding", f"fdb del {what} dev {device} master"


def _with(key: Entry, value: str) -> Iterator[tuple[str, str]]:
    match key:
        case "bridge", device:
            mac, mtu = value.split()
            kind = "type bridge forward_delay 0 mcast_snooping 0"
            yield "links", f"link add {device} address {mac} mtu {mtu} {kind}"
            yield "links", f"link set {device} up addrgenmode none"
        case "vxlan", device:
            address, mtu = value.split()
            yield from _vxlan(device, mtu, f"local {address} dstport {VXLAN_PORT}")
        case "aliases", device:
            # Release 0.4.0 did not isolate its device.
            yield "forwarding", f"link set dev {device.replace('lucva', 'lucvx')} isolated on"
            yield from _vxlan(device, value, f"dstport {ALIAS_PORT}")
        case "host", device:
            (mac, mtu), port = value.split(), device.replace("luc-", "lucp-").rstrip("h")
            yield "links", f"link add {device} address {mac} mtu {mtu} type veth peer name {port}"
            yield "links", f"link set {port} master {device.rstrip('h')} up addrgenmode none"
            yield "links", f"link set {device} up addrgenmode none"
        case "address", device, address if ":" in address:  # after `_set_up` has switched IPv6 on
            yield "neighbours", f"address replace {address} dev {device} metric {value} nodad"
        case "address", device, address:
            yield "links", f"address replace {address} dev {device} metric {value}"
        case "ip", device, ip:
            yield "neighbours", f"neigh replace {ip} lladdr {value} dev {device} nud permanent"
        case "flood", device, host:
            yield "forwarding", f"fdb append {_ALL_HOSTS_MAC} dev {device} dst {host} self"
        case "mac", device, mac:
            yield "forwarding", f"fdb replace {mac} dev {device} dst {value} self master static"
        case _:
            pass


def _vxlan(device: str, mtu: str, options: str) -> Iterator[tuple[str, str]]:
    network = int(device.partition("-")[2])
    yield "links", f"link add {device} mtu {mtu} type vxlan id {network} {options} nolearning"
    yield "links", f"link set {device} master {bridge_of(network)} up addrgenmode none"
    yield "forwarding", f"link set dev {device} neigh_suppress on learning off isolated on"


class LinuxLinks:
    """Manages one host's virtual networks. `deliver(to, message)` is called in the loop's thread.

    Guests cannot connect to the cluster's service `ports` at any address. `cover` sets up encryption to the
    given host addresses before frames are sent to them.
    """

    def __init__(
        self,
        deliver: Deliver,
        ports: Callable[[], Iterable[int]] = lambda: HOST_PORTS,
        queues: Queues | None = None,
        cover: Callable[[Iterable[str]], Awaitable[None]] | None = None,
    ) -> None:
        self._queues = queues
        self._cover = cover
        self._deliver = deliver
        self._ports = ports
        self._forwarding = Forwarding(_OURS)
        self._udp_flows = UdpFlows()
        self._have: Entries | None = None
        self._rules: tuple[str, ...] = ()
        self._batcher = UpdateBatcher(self._arrange_now)
        self._dhcp, self._dhcp6 = DhcpServer(), DhcpServer(dhcp6.listening, dhcp6.handle)
        self._meter = TrafficMeter(lambda report: deliver(NEAR, report))
        self._watch: TableWatch | None = None
        self._hosts: frozenset[str] = frozenset()
        self._denied = DEFAULT_FILTER
        self._tables: Callable[[UplinkFilter], tuple[str, ...]] | None = None
        self._asked: tuple[Arrange, str] | None = None
        self._turn = asyncio.Lock()
        self._naming = asyncio.Lock()
        self._tasks = Tasks()

    def receive(self, message: Message, sender: str) -> None:
        if isinstance(message, Arrange):
            self._asked = message, sender
            if self._batcher.can_wait(message):
                self._asked = message, ""
                self._deliver(sender, Arranged(message.call_id))
            else:
                self._arrange_now()
        elif isinstance(message, Check):
            self._tasks.spawn(self._check(message, sender))
        elif isinstance(message, FindNeighbours):
            self._tasks.spawn(self._find_neighbours(message, sender))
        elif isinstance(message, FindLeases):
            self._tasks.spawn(self._find_leases(message, sender))
        elif isinstance(message, (FindDrops, FindStations, AnnounceStations)):
            self._tasks.spawn(self._serve_lan(message, sender))
        elif isinstance(message, FindListeners):
            self._tasks.spawn(self._find_listeners(message, sender))
        elif isinstance(message, KnowNames):
            self._tasks.spawn(self._know_names(message.names))
        elif isinstance(message, (FindPlace, HaveAddress)):
            self._tasks.spawn(self._place(message, sender))

    def know(self, hosts: Iterable[str]) -> None:
        """Set further host addresses for the firewall, as the sender of `Arrange` may not know all."""
        before, self._hosts = self._hosts, frozenset(hosts)
        if self._hosts != before:
            self._arrange_now()

    def close_to_routing(self, devices: Iterable[str]) -> None:
        """Keep this host from becoming a router for these interfaces, which need not exist yet."""
        self._forwarding.added.update(devices)
        self._arrange_now()

    async def restrict(self, denied: UplinkFilter) -> None:
        """Set the destinations denied to uplinks. Returns once the existing networks have the rules."""
        async with self._turn:
            if denied != self._denied and self._tables:
                await self._protect(self._tables(denied))
            self._denied = denied

    def _arrange_now(self) -> None:
        if self._asked:
            self._batcher.begin(self._asked[0])
            self._tasks.spawn(self._answer(*self._asked))

    async def close(self) -> None:
        """Stop; networks stay as they are."""
        self._batcher.close()
        self._dhcp.close()
        self._dhcp6.close()
        if self._watch:
            self._watch.close()
        await cancel_and_wait(*self._tasks)
        await self._meter.close()
        await self._udp_flows.close()

    async def _answer(self, request: Arrange, sender: str) -> None:
        segments = request.segments
        try:
            async with self._turn:
                ipv4 = bool(request.passing or any(segment.gateway for segment in segments))
                ipv6 = IPV6.exists() and any(port.ipv6 for port in request.passing)
                closed = await self._forwarding.closed(ipv4=ipv4, ipv6=ipv6)
                self._tables = partial(tables_of, request, self._hosts, (*self._ports(),), closed)
                await self._protect(self._tables(self._denied))
                if self._queues:
                    await self._queues.arrange(request.rates)
                switch_on(ipv4=ipv4, ipv6=ipv6)
                if self._cover:
                    await self._cover((*request.hosts, *request.foreign))
                await self._arrange(entries_of(request.address, segments))
                bridges = {segment.network: bridge_of(segment.network) for segment in segments}
                self._dhcp.serve(bridges, segments)
                self._dhcp6.serve(bridges, segments)
                self._udp_flows.follow(request)
                await self._meter.follow(request.ves)
        except LucError as error:
            output = error.message
        else:
            output = ""
            self._batcher.done(request)
        if sender:
            self._deliver(sender, Arranged(request.call_id, output))
        elif output:  # the request was already answered; the next change retries
            log.warning("forwarding entries for new remote VMs could not be added: %s", output)

    async def _check(self, request: Check, sender: str) -> None:
        place = host_device(request.network), request.address, request.port
        ok = await (takes_udp(*place) if request.protocol == UDP else answers(*place, request.path))
        self._deliver(sender, Checked(request.call_id, ok))

    async def _find_neighbours(self, request: FindNeighbours, sender: str) -> None:
        entries: Entries = {}
        with suppress(LucError):
            entries = await _observe()
        self._deliver(sender, Neighbours(request.call_id, _neighbours_of(entries)))

    async def _find_leases(self, request: FindLeases, sender: str) -> None:
        guests = self._asked[0].lan_guests if self._asked else ()
        self._deliver(sender, Leases(request.call_id, await leases(guests)))

    async def _serve_lan(self, request: FindDrops | FindStations | AnnounceStations, sender: str) -> None:
        try:
            if isinstance(request, FindDrops):
                self._deliver(sender, Drops(request.call_id, await drops(request.macs)))
            elif isinstance(request, FindStations):
                self._deliver(sender, Stations(request.call_id, await stations_behind(request.macs)))
            else:
                await announce(request.stations)
        except (LucError, OSError) as error:
            log.warning("%s failed: %s", type(request).__name__, error)

    async def _find_listeners(self, request: FindListeners, sender: str) -> None:
        """Report which programs listen at the ports. If `ss` fails, report none."""
        programs: dict[int, str] = {}
        with suppress(LucError):
            programs = listeners((await run("ss", "-H", "-lnp", f"--{request.protocol}"))[0], request.ports)
        if request.protocol == UDP:  # VXLAN and WireGuard listen only once they are needed
            programs |= {port: "LUC OS" for port in (*self._ports(), VXLAN_PORT) if port in request.ports}
        self._deliver(sender, Listeners(request.call_id, programs))

    async def _know_names(self, names: dict[str, str]) -> None:
        async with self._naming:
            try:
                await asyncio.to_thread(write_names, names)
            except OSError as error:
                log.warning("names of VMs are not in /etc/hosts: %s", error)

    async def _place(self, request: FindPlace | HaveAddress, sender: str) -> None:
        self._deliver(sender, await answer_place(request))

    async def _protect(self, rules: tuple[str, ...]) -> None:
        """Load the tables that changed. A host that never had a network does not need nftables."""
        changed = "".join(tables for tables in rules if tables not in self._rules)
        if changed and (which("nft") or rules != tables_of(Arrange(0, "", ()), (), (), NOTHING)):
            if errors := (await run("nft", "-f", "-", given=changed))[1]:
                raise OperationFailed(
                    f"nftables refuses the rules for guests: {errors.strip()}",
                    hint="luc doctor looks for the cause",
                )
            self._rules = rules
            self._watch = self._watch or TableWatch(lambda gone: self._tasks.spawn(self._protect_again(gone)))

    async def _protect_again(self, gone: set[str]) -> None:
        """Restore our tables after another program deleted them, as a reload of nftables.service does."""
        async with self._turn:
            if "" in gone or any(f" {table} {{" in "".join(self._rules) for table in gone):
                rules, self._rules = self._rules, ()
                log.warning("the nftables rules for guests were deleted; restoring them")
                with suppress(LucError):  # the next change tries again
                    await self._protect(rules)

    async def _arrange(self, want: Entries) -> None:
        """Bring the kernel to `want`. Only the result counts: a command may fail as it is already done."""
        have, self._have = self._have, None
        output = ""
        for _ in range(_TRIES):
            have = await _observe() if have is None else have
            if have == want:
                break
            output = await _apply(commands(have, want))
            have = None if output else want
        if have != want:
            raise OperationFailed(
                f"the virtual networks could not be set up: {output}",
                hint="luc doctor looks for the cause",
            )
        self._have = want


async def _apply(lines: list[tuple[str, str]]) -> str:
    """Run all lines, even if some fail. Return the error output."""
    errors = ""
    for program, given in batches(lines):
        errors += (await run(program, "-force", "-batch", "-", given=given))[1]
        for device in re.findall(r"^link set (luc-\d+h?) up", given, re.MULTILINE):
            _set_up(device)
    return errors.strip()


def _set_up(device: str) -> None:
    """Set the device's sysctls. IPv6 must be on, or a bridge could not answer neighbour discovery.

    A host has two devices in a network. Each answers ARP for its own address only, and accepts packets whose
    replies may leave through the other.
    """
    settings = {
        "ipv6/conf/{}/disable_ipv6": "0",
        "ipv4/conf/{}/arp_ignore": "1",
        "ipv4/conf/{}/rp_filter": "2",
    }
    for name, value in settings.items():
        switch = Path("/proc/sys/net", name.format(device))
        if switch.exists():
            switch.write_text(value)


async def _observe() -> Entries:
    """Read our devices, addresses, forwarding entries and neighbours from the kernel."""
    found: Entries = {}
    for link in await read("ip", "-d", "address", "show"):
        device, mtu = link["ifname"], link["mtu"]
        if device.startswith("luc-") and _OURS.match(device):
            found["host" if device.endswith("h") else "bridge", device] = f"{link['address']} {mtu}"
            found.update(
                {
                    ("address", device, f"{a['local']}/{a['prefixlen']}"): str(a.get("metric", 0))
                    for a in link["addr_info"]
                }
            )
        elif device.startswith("lucvx-") and _OURS.match(device):
            found["vxlan", device] = f"{link['linkinfo']['info_data'].get('local')} {mtu}"
        elif device.startswith("lucva-") and _OURS.match(device):
            found["aliases", device] = str(mtu)
    for entry in await read("bridge", "fdb", "show"):
        device, mac = entry["ifname"], entry["mac"]
        if _OURS.match(device) and "dst" in entry:
            flood = mac == _ALL_HOSTS_MAC
            key = ("flood", device, entry["dst"]) if flood else ("mac", device, mac)
            found[key] = "" if flood else entry["dst"]
    for entry in await read("ip", "neigh", "show", "nud", "permanent"):
        if _OURS.match(entry["dev"]):
            found["ip", entry["dev"], entry["dst"]] = entry["lladdr"]
    return found

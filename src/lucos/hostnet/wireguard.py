"""The WireGuard device of a host, and the routes that send VXLAN traffic through it.

Tunnelled packets keep the hosts' usual addresses, so the tunnel is transparent to VE networks. A policy rule
sends VXLAN to a dedicated routing table. There each encrypted peer has a route into the device, and a
fallback `unreachable` route in case the device disappears. nftables drops any remaining plaintext VXLAN in
both directions.

Guests may ignore ICMP, so a guest MTU that is too large for the tunnel must still work. VXLAN therefore sees
a route with the MTU of the link. nftables marks oversized packets, which reroutes them to be fragmented
before encryption. Linux does not fragment VXLAN over IPv6: there it fragments the encrypted packets.

A host behind NAT tunnels all traffic from its cluster address, and its connections to the service ports of
other hosts. Only connections to its relay's agent bypass the tunnel, because they deliver the keys.

A host of another cell may send only VXLAN of the networks that it shares, and not to their gateways.
VXLAN between aliases is always IPv4, and has its own port and routing table.
"""

from __future__ import annotations

import json
import socket
from base64 import b64decode, b64encode
from collections.abc import Iterator, Sequence
from contextlib import suppress
from ipaddress import ip_network
from pathlib import Path
from shutil import which

from lucos.common.atomic_files import write_durably
from lucos.common.child_processes import run_program
from lucos.common.errors import EnvironmentMissing, OperationFailed
from lucos.hostnet.firewall.host_rules import ALIAS_PORT, HOST_PORTS, TUNNEL, VXLAN_PORT
from lucos.hostnet.lan_bridges import ip
from lucos.hostnet.programs import read, run
from lucos.model.host_port import at_port
from lucos.networks.aliases import ALIASES, is_alias
from lucos.networks.encryption import Peer, Plan
from lucos.networks.underlay import WIREGUARD_BYTES

DEVICE = TUNNEL
TABLE = "luc_wg"
INSTALL = "apt install wireguard-tools wireguard-go"
_VXLAN_ROUTES, _TUNNEL_ROUTES, _NAT_ROUTES, _ALIAS_ROUTES = _TABLES = 7410, 7411, 7412, 7413
_PRIORITIES, _ALIAS_PRIORITIES = range(7409, 7416), range(7416, 7418)
_LONG_MARK = 0x4C5543
# Any reverse path filter drops all packets that arrive on a device without an address.
_OWN_ADDRESS = "169.254.74.10/32"
# systemd-networkd deletes the routes and rules of other programs, except those of the kernel.
_KEPT = "protocol kernel"

_NO_RULES = "".join(f"table {kind} {TABLE}\ndelete table {kind} {TABLE}\n" for kind in ("inet", "bridge"))
_RULES = """table inet {table} {{
  set {name} {{ type {kind}; flags interval; elements = {{ {addresses} }} }}
  chain received {{
    type filter hook input priority filter - 20
    udp dport {port} iifname != "{device}" {ip} saddr @{name} drop
  }}
  chain sent {{
    type filter hook postrouting priority filter - 20
    udp dport {port} oifname != "{device}" {ip} daddr @{name} drop
  }}
}}
"""
_LONG_RULES = """table inet {table} {{
  chain long {{
    type route hook output priority mangle
    oifname "{device}" udp dport {{ {ports} }} meta length > {mtu} meta mark set {mark}
  }}
}}
"""
# Before and after the host's own firewall.
_COUNTERS = f"""table inet {TABLE} {{
  counter arrived {{}}
  counter admitted {{}}
  chain early {{ type filter hook input priority filter - 5; udp dport {ALIAS_PORT} counter name arrived; }}
  chain late {{ type filter hook input priority 1000; udp dport {ALIAS_PORT} counter name admitted; }}
}}
"""
# The input hook sees reassembled packets. Bits 96 to 127 are the VXLAN id and a reserved byte (RFC 7348).
# Each host is the gateway of its own guests, so no frame from another host needs the bridge's own port.
_FOREIGN_RULES = """table inet {table} {{
  set foreign_{name} {{ type {kind}; elements = {{ {addresses} }} }}
  chain shared_{name} {{
    {ip} daddr {own} udp dport {port} {ip} saddr . @th,96,32 {{ {shared} }} accept
    drop
  }}
  chain foreign_input {{
    type filter hook input priority filter - 20
    iifname "{device}" {ip} saddr @foreign_{name} jump shared_{name}
  }}
  chain foreign_forward {{
    type filter hook forward priority filter - 20
    iifname "{device}" {ip} saddr @foreign_{name} drop
  }}
}}
table bridge {table} {{
  chain gateways {{
    type filter hook input priority filter
    iifname {{ {devices} }} drop
  }}
}}
"""


def device_index() -> int:
    """The interface index of the WireGuard device, or 0 if absent. A recreated device has a new index."""
    with suppress(OSError):
        return socket.if_nametoindex(DEVICE)
    return 0


def userspace_program() -> str | None:
    """The path of wireguard-go, which some Debian releases install as wireguard."""
    return which("wireguard-go") or which("wireguard")


class WireGuard:
    """Configures WireGuard on the host at `address`, whose link has `link_mtu`.

    Keys reach `wg` through the private `file`. `guard` and `connect` read the kernel's state, change only
    what differs, and raise `LucError`s.
    """

    def __init__(self, address: str, port: int, link_mtu: int, file: Path) -> None:
        self._address, self._port, self._link_mtu, self._file = address, port, link_mtu, file
        self._family = "-6" if ":" in address else "-4"
        self._mtu = link_mtu - WIREGUARD_BYTES
        self._restricted: set[str] | None = None

    async def guard(self, plan: Plan) -> None:
        """Block plaintext VXLAN to and from the plan's hosts. This works without WireGuard."""
        addresses = self._reachable(plan.encrypted)
        have = await self._routes(_VXLAN_ROUTES)
        lines = [f"route flush table {_VXLAN_ROUTES} {to}" for to in sorted(have.keys() - set(addresses))]
        lines += [
            f"route replace unreachable {to} metric 2 table {_VXLAN_ROUTES} {_KEPT}"
            for to in addresses
            if 2 not in have.get(to, ())
        ]
        await self._ip([*lines, *await _rule_changes(self._family, _PRIORITIES, self._rules(plan))])
        await _guard_aliases(plan)
        restricted, before = {address for address, _ in plan.shared}, self._restricted
        if (before is None or before - restricted) and device_index() and which("wg"):
            await _remove_peers(plan.peers)  # before their restrictions end
        self._restricted = restricted
        await _must("nft", "-f", "-", given=_NO_RULES + self._tables(plan))

    async def connect(self, plan: Plan, private_key: bytes) -> None:
        """Set up the device with the plan's peers, and route VXLAN into it. An empty plan removes it."""
        if plan == Plan():
            await self._ip([f"link del {DEVICE}"] if device_index() else [])
            return
        await _make_device()
        await self._configure(plan.peers, private_key)
        Path(f"/proc/sys/net/ipv4/conf/{DEVICE}/rp_filter").write_text("2")
        Path(f"/proc/sys/net/ipv4/conf/{DEVICE}/forwarding").write_text(str(int(plan.forwards)))
        if self._family == "-6":
            Path(f"/proc/sys/net/ipv6/conf/{DEVICE}/disable_ipv6").write_text("0")
        device_mtu = self._link_mtu if self._family == "-6" else self._mtu
        await _must("ip", "link", "set", DEVICE, "mtu", str(device_mtu), "up")
        await _must("ip", "address", "replace", _OWN_ADDRESS, "dev", DEVICE, "scope", "host")
        way = f"dev {DEVICE} src {self._address} {_KEPT}"
        await self._ip(
            [
                f"route replace default {way} table {_TUNNEL_ROUTES}",
                *(
                    f"route replace {to} {way} metric 1 mtu {self._link_mtu} table {_VXLAN_ROUTES}"
                    for to in self._reachable(plan.encrypted)
                ),
            ]
        )

        await self._route_behind_nat(plan, way)
        if plan.alias:
            route = f"{ALIASES} dev {DEVICE} src {plan.alias} metric 1 mtu {self._link_mtu} {_KEPT}"
            address = f"{plan.alias} dev {DEVICE} scope host"
            await _batch("-4", [f"address replace {address}", f"route replace {route} table {_ALIAS_ROUTES}"])

    async def _route_behind_nat(self, plan: Plan, into_tunnel: str) -> None:
        want = dict.fromkeys(self._reachable(plan.relayed), into_tunnel)
        for address, inside in plan.beside:
            (route,) = await read("ip", "route", "get", inside)
            want[address] = f"via {inside} dev {route['dev']} src {self._address} {_KEPT}"
        gone = (await self._routes(_NAT_ROUTES)).keys() - want.keys()
        lines = [f"route del {to} table {_NAT_ROUTES}" for to in gone]
        await self._ip(lines + [f"route replace {to} {way} table {_NAT_ROUTES}" for to, way in want.items()])

    def _rules(self, plan: Plan) -> dict[int, str]:
        """The routing rules, by priority."""
        tcp, udp = (f"iif lo ipproto {number:d} dport" for number in (socket.IPPROTO_TCP, socket.IPPROTO_UDP))
        rules = {
            7409: f"fwmark {_LONG_MARK} lookup {_TUNNEL_ROUTES}",
            7410: f"{udp} {VXLAN_PORT} lookup {_VXLAN_ROUTES}",
            7411: f"lookup {_NAT_ROUTES}",
            7412: f"iif {DEVICE} lookup {_TUNNEL_ROUTES}",
        }
        if plan.relay:
            rules[7413] = f"iif lo from {self._address} lookup {_TUNNEL_ROUTES}"
            rules[7414] = f"to {plan.relay[0]} {tcp} {plan.relay[1]} lookup main"
            rules[7415] = f"{tcp} {self._port}-{self._port + len(HOST_PORTS) - 1} lookup {_TUNNEL_ROUTES}"
        return rules if plan != Plan() else {}

    def _reachable(self, addresses: Sequence[str]) -> list[str]:
        """The addresses in this host's IP family, in canonical form. VXLAN cannot reach the others."""
        same = (address for address in addresses if (":" in address) == (":" in self._address))
        return [str(ip_network(address).network_address) for address in same]

    def _tables(self, plan: Plan) -> str:
        aliased = [pair for pair in plan.shared if is_alias(pair[0], self._address)]
        others = [pair for pair in plan.shared if not is_alias(pair[0], self._address)]
        text = _filters("lucvx", self._address, VXLAN_PORT, self._reachable(plan.encrypted), others)
        if plan.alias:
            text += _filters("lucva", plan.alias, ALIAS_PORT, ["0.0.0.0/0"], aliased) + _COUNTERS
        if text and self._family == "-4":
            ports = f"{VXLAN_PORT}, {ALIAS_PORT}"
            text += _LONG_RULES.format(
                table=TABLE, device=DEVICE, ports=ports, mtu=self._mtu, mark=_LONG_MARK
            )
        return text

    async def _routes(self, table: int) -> dict[str, set[int]]:
        """The metrics of a table's routes, by destination."""
        output, _ = await run("ip", "-j", self._family, "route", "show", "table", str(table))
        found: dict[str, set[int]] = {}
        with suppress(ValueError):  # ip fails halfway for a table that does not exist yet
            for route in json.loads(output):
                found.setdefault(route["dst"], set()).add(route.get("metric", 0))
        return found

    async def _ip(self, lines: Sequence[str]) -> None:
        await _batch(self._family, lines)

    async def _configure(self, peers: Sequence[Peer], private_key: bytes) -> None:
        """Set only what differs: wireguard-go loses packets when its port is set again."""
        own, *rows = (line.split("\t") for line in (await _must("wg", "show", DEVICE, "dump")).splitlines())
        have = {row[0]: row for row in rows}
        want = {_text(peer.public_key): peer for peer in peers}
        text = "".join(_section(peer) for key, peer in want.items() if not _is_set(peer, have.get(key)))
        if (own[0], own[2]) != (_text(private_key), str(self._port)):
            text = f"[Interface]\nPrivateKey={_text(private_key)}\nListenPort={self._port}\n{text}"
        if gone := [word for key in have.keys() - want.keys() for word in ("peer", key, "remove")]:
            await _must("wg", "set", DEVICE, *gone)
        if text:
            write_durably(self._file, text.encode())
            try:
                await _must("wg", "addconf", DEVICE, str(self._file))
            finally:
                self._file.unlink()


def _filters(
    name: str, own: str, port: int, encrypted: Sequence[str], shared: Sequence[tuple[str, int]]
) -> str:
    """The nftables rules for the VXLAN devices `name-NUMBER`, which receive at `own` and `port`."""
    kind, header = ("ipv6_addr", "ip6") if ":" in own else ("ipv4_addr", "ip")
    values = {"table": TABLE, "device": DEVICE, "name": name, "port": port, "kind": kind, "ip": header}
    text = _RULES.format(addresses=", ".join(encrypted), **values) if encrypted else ""
    if shared:
        text += _FOREIGN_RULES.format(
            own=own,
            addresses=", ".join(dict(shared)),
            shared=", ".join(f"{address} . {network << 8:#x}" for address, network in shared),
            devices=", ".join(sorted({f'"{name}-{network}"' for _, network in shared})),
            **values,
        )
    return text


async def _guard_aliases(plan: Plan) -> None:
    """Route VXLAN between aliases into the device, or nowhere. Reverse path filters need rule two."""
    selectors = (f"ipproto {socket.IPPROTO_UDP:d} dport {ALIAS_PORT}", f"from {ALIASES}")
    rules = {p: f"{s} lookup {_ALIAS_ROUTES}" for p, s in zip(_ALIAS_PRIORITIES, selectors, strict=True)}
    lines = (
        [f"route replace unreachable {ALIASES} metric 2 table {_ALIAS_ROUTES} {_KEPT}"] if plan.alias else []
    )
    await _batch("-4", lines + await _rule_changes("-4", _ALIAS_PRIORITIES, rules if plan.alias else {}))


async def _rule_changes(family: str, priorities: range, want: dict[int, str]) -> list[str]:
    rules = await read("ip", "-d", family, "rule", "show")
    ours = [rule for rule in rules if rule["priority"] in priorities and rule.get("protocol") == "kernel"]
    # The address of the relay may have changed since the last agent.
    same = {r["priority"] for r in ours if r.get("dst", "") in ("", *want.get(r["priority"], "").split())}
    have = same & want.keys()
    lines = [f"rule del priority {r['priority']} {_KEPT}" for r in ours if r["priority"] not in have]
    return lines + [f"rule add priority {p} {rule} {_KEPT}" for p, rule in want.items() if p not in have]


async def _batch(family: str, lines: Sequence[str]) -> None:
    if lines:
        await _must("ip", family, "-batch", "-", given="".join(f"{line}\n" for line in lines))


async def _remove_peers(kept: Sequence[Peer]) -> None:
    """Remove all other peers, and the peers whose addresses have all changed."""
    want = {_text(peer.public_key): {*_ranges(peer)} for peer in kept}
    rows = map(str.split, (await _must("wg", "show", DEVICE, "allowed-ips")).splitlines())
    if gone := [key for key, *ranges in rows if want.get(key, set()).isdisjoint(ranges)]:
        await _must("wg", "set", DEVICE, *(word for key in gone for word in ("peer", key, "remove")))


async def handshakes() -> dict[bytes, float]:
    """The Unix time of each peer's latest handshake, by public key; 0 before the first."""
    output = await _must("wg", "show", DEVICE, "latest-handshakes")
    return {b64decode(key): float(at_s) for key, at_s in map(str.split, output.splitlines())}


async def missing_firewall_rule() -> str:
    """A command that admits VXLAN between aliases, if the host's firewall has lately dropped all of it."""
    listed = json.loads(await _must("nft", "-j", "list", "counters", "table", "inet", TABLE))["nftables"]
    counted = {each["counter"]["name"] for each in listed if each.get("counter", {}).get("packets")}
    rule = f"iifname {DEVICE} udp dport {ALIAS_PORT} accept"
    return f"nft insert rule inet filter input {rule}" if counted == {"arrived"} else ""


def _text(key: bytes) -> str:
    return b64encode(key).decode()


def _ranges(peer: Peer) -> Iterator[str]:
    return (str(ip_network(address)) for address in peer.addresses)


def _is_set(peer: Peer, row: Sequence[str] | None) -> bool:
    """Whether a row of `wg show dump` matches the peer. Without a keepalive, its endpoint may roam."""
    if row is None or (peer.keepalive_s and peer.endpoint and row[2] != at_port(*peer.endpoint)):
        return False
    return (row[1], {*row[3].split(",")}) == (_text(peer.preshared_key), {*_ranges(peer)})


def _section(peer: Peer) -> str:
    return (
        f"[Peer]\nPublicKey={_text(peer.public_key)}\nPresharedKey={_text(peer.preshared_key)}\n"
        f"AllowedIPs={','.join(_ranges(peer))}\nPersistentKeepalive={peer.keepalive_s}\n"
    ) + (f"Endpoint={at_port(*peer.endpoint)}\n" if peer.endpoint else "")


async def _make_device() -> None:
    """Create the device in the kernel, or else with wireguard-go. wireguard-go outlives the agent, and exits
    when its device is deleted.
    """
    if not which("wg"):
        raise EnvironmentMissing("the program wg is absent", hint=INSTALL)
    if device_index() or not (await run("ip", "link", "add", DEVICE, "type", "wireguard"))[1]:
        return
    program = userspace_program()
    if program is None:
        raise EnvironmentMissing("the kernel has no WireGuard, and wireguard-go is absent", hint=INSTALL)
    output, errors = await run("env", "-u", "LOG_LEVEL", "setsid", "--wait", program, DEVICE)
    if not device_index():
        why = (output or errors).strip().rpartition("\n")[2]
        raise OperationFailed(f"wireguard-go made no device: {why}", hint="modprobe tun")


async def _must(program: str, *arguments: str, given: str = "") -> str:
    output, errors = await run(program, *arguments, given=given)
    if errors:
        why = errors.strip().partition("\n")[0]
        raise OperationFailed(f"{program} {arguments[0]}: {why}", hint="systemctl restart luc-agent")
    return output


def hold_address(address: str) -> None:
    """Add the cluster address of a host behind NAT to loopback, so that it outlives the WireGuard device."""
    run_program("ip", "address", "replace", address, "dev", "lo", check=False, stderr=None)


def inside_address(relay: str) -> str:
    """The address, with its prefix length, from which this host reaches its relay; "" without a route."""
    with suppress(EnvironmentMissing, OSError, ValueError), socket.socket(type=socket.SOCK_DGRAM) as probe:
        probe.connect((relay, 1))  # this sends nothing
        own = probe.getsockname()[0]
        for link in ip("address", "show", "to", own):
            for entry in filter(None, link.get("addr_info", ())):
                return f"{own}/{entry['prefixlen']}"
    return ""


def remove_all(held: str = "") -> None:
    """Remove the device, the routes, the rules and the `held` address, whichever of them exist."""
    lines = "".join(f"route flush table {table}\n" for table in _TABLES)
    lines += "".join(
        f"rule del priority {priority} {_KEPT}\n" for priority in (*_PRIORITIES, *_ALIAS_PRIORITIES)
    )
    lines += f"link del {DEVICE}\n" + (f"address del {held}/32 dev lo\n" if held else "")
    commands = {"ip -4 -force -batch -": lines, "ip -6 -force -batch -": lines, "nft -f -": _NO_RULES}
    for command, given in commands.items():
        with suppress(EnvironmentMissing):
            run_program(*command.split(), input=given, check=False)

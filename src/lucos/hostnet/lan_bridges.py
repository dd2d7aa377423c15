"""Creates the bridges from a host to its LANs. A separate process, so that it never stops halfway.

When an interface becomes a bridge port, its addresses and routes move to the bridge. Every neighbour that
answered before must answer again, or the change is rolled back. This protects an administrator's connection,
direct or through a gateway. The host's network configuration files are not changed: after a boot they apply
until the agent starts.
"""

from __future__ import annotations

import json
import re
import signal
import sys
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any, NamedTuple

from lucos.common.child_processes import run_program
from lucos.common.errors import LucError, OperationFailed, Refused, UnknownObject
from lucos.common.plain import counted
from lucos.common.retries import poll
from lucos.hostnet.taps import LAN_TAP, lan_bridge

TRIAL_S = 20.0
FLOATING_METRIC = 7410
"""Distinguishes floating IPs from the addresses that others configured on this host."""
_OWN_VLAN = "made by luc"
_NAME_MAX = 15
_ANSWER_S, _POLL_S = 4.0, 0.05
_PEERS_MAX = 32
_VLAN = re.compile(r"(?P<parent>.+)\.(?P<id>[1-9]\d{0,3})")
_SETTINGS = Path("/proc/sys/net")
_NETWORKD = Path("/run/systemd/network")
_HEARD = {"REACHABLE", "STALE", "DELAY", "PROBE"}

Entry = dict[str, Any]


class Presence(NamedTuple):
    """The addresses and routes of the host on one device."""

    addresses: tuple[str, ...]
    routes: tuple[str, ...]


def ip(*arguments: str) -> list[Entry]:
    """Run `ip -j` and return its entries."""
    done = run_program("ip", "-j", *arguments, check=False, install_hint="apt install iproute2")
    return [entry for entry in json.loads(done.stdout or "[]") if entry]


def change(lines: Iterable[str]) -> str:
    """Run all lines as `ip` commands, even if some fail. Return the error output."""
    return run_program("ip", "-force", "-batch", "-", input="\n".join(lines), check=False).stderr.strip()


def presence(device: str) -> Presence:
    """Read a device's addresses and routes. Raises `Refused` for DHCP, which would ignore the bridge."""
    addresses = []
    for entry in (entry for link in ip("address", "show", "dev", device) for entry in link["addr_info"]):
        if entry["scope"] == "link" or (entry.get("dynamic") and entry["family"] == "inet6"):
            continue  # the bridge configures such addresses by itself
        if entry.get("metric") == FLOATING_METRIC:
            continue
        if entry.get("dynamic"):
            hint = "add a bridge to the host's own configuration (docs/how-to/networking.md), and name that"
            raise Refused(
                f"{device} has its address by DHCP, which would not renew it for a bridge", hint=hint
            )
        peer = f" peer {entry['address']}" if "address" in entry else ""
        label = " nodad" if entry["family"] == "inet6" else " broadcast +" if "broadcast" in entry else ""
        addresses.append(f"{entry['local']}{peer}/{entry['prefixlen']}{label}")
    routes = [
        _route(entry)
        for family in ("-4", "-6")
        for entry in ip(family, "route", "show", "table", "all", "dev", device)
        if entry.get("protocol") not in ("kernel", "ra") and entry.get("type", "unicast") == "unicast"
    ]
    return Presence(tuple(addresses), tuple(routes))


def _route(entry: Entry) -> str:
    words = {"gateway": "via", "table": "table", "metric": "metric", "prefsrc": "src", "protocol": "proto"}
    output = [entry["dst"], *(f"{word} {entry[key]}" for key, word in words.items() if key in entry)]
    return " ".join([*output, *(flag for flag in entry.get("flags", ()) if flag == "onlink")])


def appear(device: str, here: Presence) -> Iterator[str]:
    """The `ip` commands that add the addresses and routes to the device."""
    yield from (f"address replace {address} dev {device}" for address in here.addresses)
    # Twice, as a route may depend on a later one.
    for _ in range(2):
        yield from (f"route replace {route} dev {device}" for route in here.routes)


def _hold(device: str, here: Presence) -> Iterator[str]:
    """Add the addresses before they move, or the kernel deletes all routes that have them as source."""
    return appear(device, Presence(here.addresses, ()))


def disappear(device: str, here: Presence) -> Iterator[str]:
    """The `ip` commands that remove the addresses and routes from the device."""
    yield from (f"route del {route} dev {device}" for route in here.routes)
    plain = (address.removesuffix(" nodad").removesuffix(" broadcast +") for address in here.addresses)
    yield from (f"address del {address} dev {device}" for address in plain)


def heard(device: str, known: Mapping[str, str] | None = None) -> dict[str, str]:
    """Probe the `known` neighbours, or else the recent ones. Return IP -> MAC of those that answer."""
    if known is None:
        peers = (entry for entry in ip("neigh", "show", "dev", device) if _HEARD & {*entry["state"]})
        known = {entry["dst"]: entry["lladdr"] for entry in peers if "lladdr" in entry}
        known = dict(list(known.items())[:_PEERS_MAX])
    change(f"neigh replace {peer} lladdr {mac} dev {device} nud probe" for peer, mac in known.items())
    found: dict[str, str] = {}

    def all_told() -> bool:
        states = {entry["dst"]: entry["state"] for entry in ip("neigh", "show", "dev", device)}
        found.update({peer: mac for peer, mac in known.items() if "REACHABLE" in states.get(peer, ())})
        return not any("PROBE" in states.get(peer, ()) for peer in known)

    poll(all_told, _POLL_S, _ANSWER_S)
    return found


# --- one LAN --------------------------------------------------------------------------------------------


def all_links() -> dict[str, Entry]:
    """The host's interfaces, under each of their names. A VLAN is also called PARENT.ID."""
    links = {name: link for link in ip("-d", "link", "show") for name in _names(link)}
    vlans = (link for link in links.values() if _kind(link) == "vlan" and link.get("link") in links)
    return {f"{name}.{_data(it)['id']}": it for it in vlans for name in _names(links[it["link"]])} | links


def set_lan(lan: str, device: str, trial_s: float) -> None:
    """Connect the LAN's bridge to the interface, or remove the LAN (""). Raises a LucError."""
    links = all_links()
    try:
        if device:
            _connect(lan, device, links, trial_s)
        elif own := links.get(lan_bridge(lan)):
            _release(own["ifname"], lan_bridge(lan))
    finally:
        unused = (it for it in ip("link", "show") if it.get("ifalias") == _OWN_VLAN and "master" not in it)
        change(f"link del {it['ifname']}" for it in unused if not _has_own_address(it["ifname"]))


def _has_own_address(device: str) -> bool:
    entries = (entry for link in ip("address", "show", "dev", device) for entry in link["addr_info"])
    return any(entry["scope"] == "global" for entry in entries)


def lower_links(device: str, links: Mapping[str, Entry]) -> list[Entry]:
    """The existing interfaces that must be up for this one, including itself. The lowest comes first."""
    if (link := links.get(device)) is None:
        return lower_links(parts["parent"], links) if (parts := _VLAN.fullmatch(device)) else []
    return [*(lower_links(link.get("link", ""), links) if _kind(link) == "vlan" else ()), link]


def _bring_up(device: str, links: Mapping[str, Entry]) -> None:
    """A VLAN cannot come up while its parent is down. The host gets no IPv6 address by this."""
    for name in (link["ifname"] for link in lower_links(device, links) if "UP" not in link["flags"]):
        quiet = [] if _shows_itself(name) else [f"link set {name} addrgenmode none"]
        if quiet:
            _follow_routers(name, name)
            _answer_for_own_addresses(name)
        change([*quiet, f"link set {name} up"])


def trunk_obstacles(lan: str, links: Mapping[str, Entry]) -> dict[int, str]:
    """Why tagged frames would not reach the LAN's guests, by VLAN id. 0 stands for all VLANs."""
    if (bridge := links.get(lan_bridge(lan))) is None:
        return {}
    if _data(bridge).get("vlan_filtering"):
        return {0: f"the bridge {bridge['ifname']} filters VLANs"}
    ports = {link["ifname"] for link in links.values() if link.get("master") == bridge["ifname"]}
    found = {}
    for link in (link for link in links.values() if _kind(link) == "vlan"):
        if link["ifname"] in ports:
            found[0] = f"{link['ifname']} is itself a VLAN"
        elif link.get("link") in ports:
            found[_data(link)["id"]] = f"{link['ifname']} takes the frames of VLAN {_data(link)['id']}"
    return found


def _connect(lan: str, device: str, links: Mapping[str, Entry], trial_s: float) -> None:
    link, wanted = links.get(device) or _vlan(device, links), lan_bridge(lan)
    if link["link_type"] != "ether":
        raise Refused(f"{device} is no Ethernet interface", hint=_choices(links))
    if wanted not in links or not _ports(wanted):  # an administrator may set a working LAN down
        _bring_up(device, links)
    master, own = links.get(link.get("master", ""), link), links.get(wanted)
    if own and own["ifname"] == wanted and _ports(wanted) in ([], [link["ifname"]]):
        _repair(link["ifname"], wanted)
    elif _kind(master) == "bridge":
        if wanted not in _names(master):
            _rename(master["ifname"], wanted, links)
    elif master is not link:
        raise Refused(f"{device} belongs to {master['ifname']}", hint=f"name {master['ifname']} instead")
    else:
        if own:
            _release(own["ifname"], wanted)
        _join(link, wanted, trial_s)


def settled(lans: Mapping[str, str]) -> bool:
    """Whether each LAN's interface is the only uplink of our bridge, and has no addresses or routes."""
    try:
        return all(
            _ports(lan_bridge(lan)) == [port] and not any(presence(port)) for lan, port in lans.items()
        )
    except Refused:
        return False


def _names(link: Entry) -> list[str]:
    return [link["ifname"], *link.get("altnames", ())]


def _kind(link: Entry) -> str:
    return str(link.get("linkinfo", {}).get("info_kind", ""))


def _data(link: Entry) -> Entry:
    return dict(link.get("linkinfo", {}).get("info_data", {}))


def _choices(links: Mapping[str, Entry]) -> str:
    names = {link["ifname"] for link in links.values() if link["link_type"] == "ether"}
    return f"there are: {', '.join(sorted(name for name in names if not name.startswith('luc')))}"


def _vlan(device: str, links: Mapping[str, Entry]) -> Entry:
    """Create the VLAN interface that a name like `eth0.10` stands for."""
    parts = _VLAN.fullmatch(device)
    if parts is None or parts["parent"] not in links:
        missing = parts["parent"] if parts else device
        raise UnknownObject(f"this host has no interface {missing}", hint=_choices(links))
    parent = links[parts["parent"]]
    if _kind(links.get(parent.get("master", ""), {})) == "bond":
        raise Refused(
            f"{parent['ifname']} belongs to {parent['master']}", hint=f"name {parent['master']} instead"
        )
    name = device if len(device) <= _NAME_MAX else f"lucq{parent['ifindex']}.{parts['id']}"
    if output := change([f"link add link {parent['ifname']} name {name} type vlan id {parts['id']}"]):
        why = f"the VLAN {device} cannot be made: {output.splitlines()[0]}"
        raise Refused(why, hint="VLANs need an Ethernet interface and the kernel module 8021q")
    change([f'link set {name} alias "{_OWN_VLAN}"'])
    return ip("-d", "link", "show", "dev", name)[0]


def _rename(bridge: str, wanted: str, links: Mapping[str, Entry]) -> None:
    """Give an existing bridge the name that all hosts use for the LAN, as an alternative name."""
    if wanted in links:
        _release(links[wanted]["ifname"], wanted)
    if output := change([f"link property add dev {bridge} altname {wanted}"]):
        raise OperationFailed(f"the bridge {bridge} cannot get the alternative name {wanted}: {output}")


def _join(link: Entry, bridge: str, trial_s: float) -> None:
    """Create a bridge with the interface as its port, and move the addresses and routes to the bridge."""
    device = link["ifname"]
    here, shown = presence(device), _shows_itself(device)
    answering = heard(device) if here.addresses else {}
    made = [
        f"link add {bridge} address {link['address']} mtu {link['mtu']} "
        "type bridge forward_delay 0 mcast_snooping 0"
    ]
    if not shown:
        made += [f"link set {name} addrgenmode none" for name in (bridge, device)]
    try:
        output = change(made)
        _follow_routers(device, bridge)
        if not any(entry["addr_info"] for entry in ip("-4", "address", "show", "dev", device)):
            _answer_for_own_addresses(bridge)
        output += change(
            [
                *_hold(bridge, here),
                *disappear(device, here),
                f"link set {device} up master {bridge}",
                f"link set {bridge} up",
                *appear(bridge, here),
            ]
        )
        there = presence(bridge)
        if {*there.addresses, *there.routes} != {*here.addresses, *here.routes} or _ports(bridge) != [device]:
            raise OperationFailed(f"{device} cannot be a port of a bridge: {output}")
        if lost := lost_neighbours(bridge, answering, trial_s):
            raise OperationFailed(
                (
                    f"with {device} on a bridge, {', '.join(lost)} did not answer within {trial_s:g} s: the "
                    "change was rolled back"
                ),
                hint="does the switch there allow other MAC addresses?",
            )
        _leave_alone(device, alone=True)
    except BaseException:
        change([*_hold(device, here), f"link del {bridge}", *appear(device, here)])
        raise


def _leave_alone(device: str, *, alone: bool) -> None:
    """Make systemd-networkd ignore the port until the next boot, or it would take it off the bridge."""
    # networkd uses the first matching file in name order.
    file = _NETWORKD / f"0-luc-{device}.network"
    if alone and _NETWORKD.parent.exists():
        _NETWORKD.mkdir(exist_ok=True)
        file.write_text(f"[Match]\nName={device}\n[Link]\nUnmanaged=yes\n")
        # networkd runs as its own user, and must read the file whatever the agent's umask is.
        _NETWORKD.chmod(0o755)
        file.chmod(0o644)
    else:
        file.unlink(missing_ok=True)


def lost_neighbours(bridge: str, answering: dict[str, str], trial_s: float) -> list[str]:
    """The neighbours that answered before and do not answer through the bridge."""
    left = dict(answering)

    def all_heard() -> bool:
        for peer in heard(bridge, left):
            del left[peer]
        return not left

    poll(all_heard, _POLL_S, trial_s)
    return sorted(left)


def _shows_itself(device: str) -> bool:
    """Whether the device has any address. If it has none, its bridge must not get one either."""
    return any(link["addr_info"] for link in ip("address", "show", "dev", device))


def _answer_for_own_addresses(bridge: str) -> None:
    """Set `arp_ignore`. Otherwise the bridge answers ARP for all host addresses and draws their traffic."""
    setting = _SETTINGS / "ipv4/conf" / bridge / "arp_ignore"
    if setting.exists():
        setting.write_text("1")


def _follow_routers(device: str, bridge: str) -> None:
    """Let the bridge take IPv6 addresses from router advertisements if the interface did."""
    known = (entry for link in ip("-6", "address", "show", "dev", device) for entry in link["addr_info"])
    follow = any(entry.get("dynamic") for entry in known)
    for name, value in (("accept_ra", "2" if follow else "0"), ("autoconf", str(int(follow)))):
        setting = _SETTINGS / "ipv6/conf" / bridge / name
        if setting.exists():
            setting.write_text(value)


def _ports(bridge: str) -> list[str]:
    """The bridge's ports, without the taps of VMs."""
    ports = [link["ifname"] for link in ip("link", "show", "master", bridge)]
    return [port for port in ports if not port.startswith(LAN_TAP)]


def _repair(device: str, bridge: str) -> None:
    """Repair a port after a network reconfiguration detached it or gave it the bridge's addresses."""
    here = presence(device)
    if here.addresses or here.routes or not _ports(bridge):
        change([*disappear(device, here), f"link set {device} up master {bridge}", *appear(bridge, here)])
        _leave_alone(device, alone=True)


def _release(device: str, name: str) -> None:
    """Remove the LAN's name from a bridge. Delete the bridge if we created it."""
    if device != name:
        change([f"link property del dev {device} altname {name}"])
        return
    ports = _ports(device)
    if guests := len(ip("link", "show", "master", device)) - len(ports):
        hint = "luc migrate or luc stop them, then restart luc-agent"
        raise Refused(f"{device} is still used by {counted(guests, 'VM')}", hint=hint)
    here = presence(device)
    for port in ports:
        _leave_alone(port, alone=False)
    held = (line for port in ports for line in _hold(port, here))
    change([*held, f"link del {device}", *(line for port in ports for line in appear(port, here))])


def arrange(lans: Mapping[str, str]) -> dict[str, tuple[str, str]]:
    """Set up these LANs (name -> interface) and remove all others. Return LAN -> (error, hint)."""
    failed = {}
    for link in ip("link", "show"):
        for name in _names(link):
            if name.startswith(lan_bridge("")) and name.removeprefix(lan_bridge("")) not in lans:
                lans = {**lans, name.removeprefix(lan_bridge("")): ""}
    for lan, device in lans.items():
        try:
            set_lan(lan, device, TRIAL_S)
        except LucError as error:
            failed[lan] = (error.message, error.hint)
    return failed


def ignore_signals() -> None:
    for ending in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP):
        signal.signal(ending, signal.SIG_IGN)


def main() -> None:
    ignore_signals()
    print(json.dumps(arrange(json.loads(sys.argv[1]))))


if __name__ == "__main__":
    main()

"""The lab's network: a bridge per site in a namespace of its own, links to the hosts, cuts by nftables."""

from __future__ import annotations

import sys
from collections.abc import Iterable
from pathlib import Path

from lucos.common.errors import InputError, OperationFailed, Refused
from lucos.lab import cgroups
from lucos.lab.processes import run, start
from lucos.lab.record import Cut, Host, LabRecord, data_dir

_SWITCH = """set -eu
if [ -e /proc/sys/net/ipv6/conf/all/disable_ipv6 ]; then
    echo 1 >/proc/sys/net/ipv6/conf/all/disable_ipv6
fi
exec sleep infinity >/dev/null 2>&1
"""
_ROUTER = "192.168.77.254"
_NAT = """table ip router {{
  chain forward {{
    type filter hook forward priority filter; policy drop
    ct state established,related accept
    iifname "in0" ip daddr {relay} accept
  }}
  chain leaving {{
    type nat hook postrouting priority srcnat
    oifname "out0" masquerade random
  }}
}}
"""


def holder_pid(lab: str, leaf: str) -> int:
    """The process that holds the namespaces of a host, or of the lab's switch; `OperationFailed` if gone."""
    pid = cgroups.main_pid(cgroups.tree(lab) / leaf)
    if pid is None:
        raise OperationFailed(f"{leaf} of lab {lab} is gone", hint=f"luc lab down {lab}, then up again")
    return pid


def _inside(pid: int, *argv: str) -> list[str]:
    return ["nsenter", f"--net=/proc/{pid}/ns/net", "--", *argv]


def create_switch(record: LabRecord) -> None:
    """Make the lab's own network namespace with a bridge per site, joined by the delaying switch."""
    start(cgroups.create(record.name, "switch"), ["unshare", "--net", "sh", "-c", _SWITCH])
    pid = holder_pid(record.name, "switch")
    sites = range(1, record.sites + 1)
    bridges = "".join(
        f"link add s{site} type bridge forward_delay 0 mcast_snooping 0\nlink set s{site} up\n"
        for site in sites
    )
    run(_inside(pid, "ip", "-batch", "-"), bridges)
    if record.sites > 1:
        wan = [
            sys.executable,
            "-m",
            "lucos.lab.wan",
            str(record.sites),
            str(record.rtt_ms),
            str(data_dir(record.name) / "wan.log"),
        ]
        start(cgroups.create(record.name, "wan"), _inside(pid, *wan))
        ports = "".join(f"link set wan{site} master s{site} up\n" for site in sites)
        run(_inside(pid, "ip", "-batch", "-"), ports)
    if record.nat:
        _create_router(record, pid)


def _create_router(record: LabRecord, switch_pid: int) -> None:
    """Put the last site behind a router with NAT, which lets it reach only its relays."""
    start(cgroups.create(record.name, "nat"), ["unshare", "--net", "sh", "-c", _SWITCH])
    pid, site = holder_pid(record.name, "nat"), record.sites
    ports = "link add inside type bridge forward_delay 0 mcast_snooping 0\nlink set inside up\n"
    for side, bridge in (("out", f"s{site}"), ("in", "inside")):
        ports += f"link add nat-{side} type veth peer name {side}0 netns {pid}\n"
        ports += f"link set nat-{side} master {bridge} up\n"
    run(_inside(switch_pid, "ip", "-batch", "-"), ports)
    addresses = f"addr add 10.77.{site}.254/16 dev out0\naddr add {_ROUTER}/24 dev in0\n"
    run(_inside(pid, "ip", "-batch", "-"), f"{addresses}link set out0 up\nlink set in0 up\n")
    relays = "10.77.0.0/16" if record.autonomous else record.hosts[0].address
    run(_inside(pid, "nft", "-f", "-"), _NAT.format(relay=relays))
    run(_inside(pid, "sh", "-c", "echo 1 >/proc/sys/net/ipv4/ip_forward"))


def connect_host(host: Host) -> None:
    """Link a host to its site's bridge: port `hN` there, `eth0` with its address in the host.

    A second link, `eth1`, is for VMs: the LAN `lab`, on which the hosts are, too.
    """
    pid, bridge = holder_pid(host.lab, host.name), "inside" if host.nat else host.site
    port = (
        f"link add {host.name} type veth peer name eth0 address {host.mac} netns {pid}\n"
        f"link set {host.name} master {bridge} up\n"
        f"link add {host.name}-lan type veth peer name eth1 netns {pid}\n"
        f"link set {host.name}-lan master {bridge} up\n"
    )
    run(_inside(holder_pid(host.lab, "switch"), "ip", "-batch", "-"), port)
    address = f"addr add {host.address}/16 brd + dev eth0\nlink set eth0 up\n"
    if host.nat:
        address = f"addr add 192.168.77.{host.number}/24 dev eth0\nlink set eth0 up\n"
        address += f"route add default via {_ROUTER}\n"
        address += "" if host.autonomous else f"addr add {host.address} dev lo\n"
    run(_inside(pid, "ip", "-batch", "-"), address)


def limit_link(host: Host, mibps: float) -> None:
    """Limit the host's `eth0` to `mibps` MiB/s in each direction."""
    # A short queue: probes of membership wait in it too.
    limit = ("root", "tbf", "rate", f"{round(mibps * 2**23)}bit", "burst", "256kb", "latency", "50ms")
    for holder, device in ((host.name, "eth0"), ("switch", host.name)):
        run(_inside(holder_pid(host.lab, holder), "tc", "qdisc", "replace", "dev", device, *limit))


def sent_bytes(host: Host) -> int:
    """The bytes sent through the host's `eth0`, including headers."""
    counters = Path(f"/proc/{holder_pid(host.lab, host.name)}/net/dev").read_text()
    return int(counters.partition(" eth0:")[2].split()[8])


def plan_cut(
    record: LabRecord, hosts: Iterable[str], peers: Iterable[str], from_site: str, *, oneway: bool
) -> Cut:
    """The cut of hosts or sites from `peers` and `from_site`, or from all others; raises `UnknownObject`."""
    names = tuple(hosts)
    in_sites = [host for name in names if name.startswith("s") for host in record.hosts_at(name)]
    single = [record.host(name) for name in names if not name.startswith("s")]
    named = tuple(host.name for host in (*single, *in_sites))
    others = [record.host(name) for name in peers]
    if from_site:
        others += record.hosts_at(from_site)
    if in_sites and not others:
        others = [host for host in record.hosts if host.name not in named]
        if not others:
            raise InputError(
                f"no host is outside {', '.join(names)}", hint="name fewer sites, or single hosts"
            )
    if any(host.nat for host in (*map(record.host, named), *(others or record.hosts))):
        raise Refused(
            "a lab cannot cut the links of hosts behind NAT", hint="luc lab kill cuts a host's power"
        )
    return Cut(named, tuple(host.name for host in others or record.hosts), oneway)


def cut_rules(record: LabRecord) -> str:
    """The nftables script that enforces exactly the lab's cuts."""
    pairs = {pair for cut in record.cuts for pair in cut.pairs()}
    # Adding before deleting makes the deletion succeed also when there is no table yet.
    fresh = "table bridge lab\ndelete table bridge lab\n"
    if not pairs:
        return fresh
    elements = ", ".join(f'{record.host(sender).mac} . "{receiver}"' for sender, receiver in sorted(pairs))
    return fresh + (
        "table bridge lab {\n"
        "  set cut { type ether_addr . ifname; elements = { " + elements + " } }\n"
        "  chain forward { type filter hook forward priority 0; ether saddr . oifname @cut drop; }\n"
        "}\n"
    )


def apply_cuts(record: LabRecord) -> None:
    """Enforce exactly the recorded cuts, atomically."""
    run(_inside(holder_pid(record.name, "switch"), "nft", "-f", "-"), cut_rules(record))

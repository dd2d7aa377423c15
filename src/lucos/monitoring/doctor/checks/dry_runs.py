"""Dry-runs the nftables rules and network devices that a VM needs to start.

They are created in a temporary network namespace, so the host's network is untouched.
"""

from __future__ import annotations

import os
import shlex
import shutil

from lucos.actors.links import Arrange, LanGuest, Neighbour, Passing, Rate, Segment
from lucos.api.answers import Finding
from lucos.common.child_processes import run_program
from lucos.hostnet.firewall.host_rules import HOST_PORTS, Closed
from lucos.hostnet.links import batches, commands, entries_of, tables_of
from lucos.model import mac_of
from lucos.monitoring.doctor.findings import error, ok, warning

# The sample has every kind of rule and device, with documentation addresses (RFC 5737, RFC 3849).
_HERE, _THERE, _GUEST, _NIC = "192.0.2.1", "192.0.2.2", mac_of(1, 2), "52:54:00:00:00:01"
_ALLOW = ("tcp/22 from 192.0.2.0/24", "udp/8000-8100")
SAMPLE = Arrange(
    0,
    _HERE,
    (
        Segment(
            1,
            1450,
            gateway="198.51.100.1/24",
            neighbours=(Neighbour(mac_of(1, 3), ("198.51.100.3",), _THERE),),
            host="198.51.100.254/24",
            allow={_GUEST: _ALLOW},
            hosts=(mac_of(1, 254),),
            own={_GUEST: ("198.51.100.2/24", "2001:db8::2/64")},
        ),
    ),
    hosts=(_HERE, _THERE, "2001:db8:1::1"),
    passing=(
        Passing(80, ("198.51.100.2:80", "198.51.100.3:80"), networks=(1,)),
        Passing(443, ("198.51.100.2:443",), "192.0.2.9", ("203.0.113.0/24",)),
        Passing(53, ("[2001:db8::2]:53", "[2001:db8::3]:53"), protocol="udp"),
    ),
    lan_guests=(LanGuest(_NIC, "203.0.113.2", _ALLOW, ("198.51.100.0/24", "2001:db8::/64"), ("10-19",)),),
    rates=(Rate(100, _GUEST, (_NIC,), shares=100),),
)
# A kernel whose package was replaced cannot load modules until the host has booted the new one.
_NEW_KERNEL = "reboot, if the kernel was upgraded; else apt install linux-image-amd64 nftables iproute2"


def check_rules() -> list[Finding]:
    tables = "".join(tables_of(SAMPLE, (), HOST_PORTS, Closed(("eth0", "br0"), ("br0",), ("eth0",))))
    return _apart("nft", "nft -f -", tables, "nftables", "the rules for guests")


def check_devices() -> list[Finding]:
    lines = batches(commands({}, entries_of(SAMPLE.address, SAMPLE.segments)))
    script = "".join(f"printf %s {shlex.quote(given)} | {program} -batch -\n" for program, given in lines)
    return _apart("ip", "sh -e", f"{script}ip tuntap add mode tap\n", "iproute2", "bridges, VXLAN and taps")


def _apart(program: str, command: str, given: str, package: str, what: str) -> list[Finding]:
    if os.geteuid() != 0:
        return []  # another check says so
    if not shutil.which(program):
        return [error(f"{program} is absent: VMs with a network cannot start", f"apt install {package}")]
    done = run_program("unshare", "--net", *command.split(), input=given, check=False)
    if not done.returncode:
        return [ok(f"the kernel takes {what}")]
    output = done.stderr.strip().partition("\n")[0]
    if output.startswith("unshare:"):
        return [warning(f"{what} cannot be tried: {output}", "sysctl user.max_net_namespaces")]
    return [error(f"{package} refuses {what}, so VMs with a network cannot start: {output}", _NEW_KERNEL)]

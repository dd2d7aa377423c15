"""Detects this host's name, address and missing programs for `luc cluster create`."""

from __future__ import annotations

import ipaddress
import os
import re
import shutil
import socket
from collections.abc import Iterable, Sequence
from typing import Any

from lucos.common.errors import EnvironmentMissing, InputError
from lucos.hostnet.lan_bridges import ip
from lucos.hypervisors.adapters import find_driver
from lucos.hypervisors.settings import HypervisorSettings

# Paths that ProtectHome and PrivateTmp hide from luc-agent.service.
_HIDDEN = ("/root/", "/home/", "/run/user/", "/tmp/", "/var/tmp/")
# Virtual interfaces, whose addresses no other host can reach.
_INNER = re.compile(r"lo$|virbr|docker|br-|veth|vnet|luc(?!l-)|lxc|podman|cni|tap|tun")


def find_name() -> str:
    """The short hostname in lower case. Raises `InputError` if it is empty or localhost."""
    name = socket.gethostname().partition(".")[0].lower()
    if name in ("", "localhost"):
        raise InputError(
            "this host has no name of its own", hint="choose one: --host h1, or hostnamectl hostname h1"
        )
    return name


def find_address() -> tuple[str, list[str]]:
    """The address at which other hosts reach this one, and the alternatives."""
    routes = [*ip("-4", "route", "show", "default"), *ip("-6", "route", "show", "default")]
    found = candidates(routes, ip("address", "show"))
    if not found:
        raise InputError(
            "this host has no address that other hosts reach", hint="pass --listen ADDRESS; see ip address"
        )
    return found[0], found[1:]


def candidates(routes: Sequence[Any], links: Sequence[Any]) -> list[str]:
    """The addresses of `ip -j address` that other hosts can likely reach, the best first.

    These are the source addresses of the default routes, or else the NICs' addresses. IPv4 comes first.
    """
    for version in (4, 6):
        mine = [
            route for route in routes if _version(route.get("gateway") or route.get("prefsrc")) == version
        ]
        least = min((route.get("metric", 0) for route in mine), default=0)
        found = [_source(route, links, version) for route in mine if route.get("metric", 0) == least]
        if any(found):
            return [address for address in dict.fromkeys(found) if address]
    nics = [link for link in links if link and not _INNER.match(link["ifname"])]
    return [address for version in (4, 6) for nic in nics for address in _addresses(nic, version)]


def _source(route: Any, links: Sequence[Any], version: int) -> str:
    """The address the kernel would take for this route."""
    if route.get("prefsrc"):
        return str(route["prefsrc"])
    link = next((link for link in links if link and link["ifname"] == route["dev"]), None)
    if link is None:
        return ""
    near = _addresses(link, version, route["gateway"])
    return next(iter(near or _addresses(link, version)), "")


def _addresses(link: Any, version: int, near: str = "") -> list[str]:
    """The permanent addresses of a link; with `near`, only those in that address's subnet."""
    found = []
    for entry in link["addr_info"]:
        passing = entry.get("temporary") or entry.get("deprecated") or entry.get("secondary")
        if entry["scope"] != "global" or passing or _version(entry["local"]) != version:
            continue
        network = ipaddress.ip_network(f"{entry['local']}/{entry['prefixlen']}", strict=False)
        if not near or ipaddress.ip_address(near) in network:
            found.append(str(entry["local"]))
    return found


def _version(address: str | None) -> int:
    return ipaddress.ip_address(address).version if address else 0


def check_interfaces(wanted: Iterable[str]) -> None:
    """Raise `InputError` for an interface that neither exists nor is a VLAN of one that does."""
    links = ip("link", "show") if (names := [*wanted]) else []
    known = {name for link in links if link for name in (link["ifname"], *link.get("altnames", ()))}
    for name in names:
        if name not in known and re.sub(r"\.\d+$", "", name) not in known:
            there = ", ".join(sorted({link["ifname"] for link in links if link} - {"lo"}))
            raise InputError(f"--lan: this host has no interface {name}", hint=f"there are: {there}")


def check_root(command: str) -> None:
    if os.geteuid() != 0:
        raise EnvironmentMissing(f"not root: {command} sets up the whole host", hint=f"sudo {command}")


def check_programs(hypervisor: HypervisorSettings) -> None:
    """Raise `EnvironmentMissing` without etcd, or without what the hypervisor's driver needs."""
    if (program := hypervisor.program) and os.path.realpath(program).startswith(_HIDDEN):
        text = f"the agent cannot see {program}: its unit hides home folders and temporary ones"
        raise InputError(text, hint=f"install {program} /usr/local/sbin/, and give that path")
    find_driver(hypervisor.driver).require(hypervisor)
    if shutil.which("etcd") is None:
        raise EnvironmentMissing("etcd is not installed", hint="apt install etcd-server")

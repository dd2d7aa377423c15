"""Builds the files of cloud-init's NoCloud data source for a guest.

Source: https://cloudinit.readthedocs.io/en/latest/reference/datasources/nocloud.html
"""

from __future__ import annotations

from ipaddress import ip_address
from typing import Any

import msgspec

from lucos.hostnet.firewall.host_rules import find_resolver
from lucos.hypervisors.ssh_host_keys import host_key
from lucos.model import Interface, LanLink, VmSpec
from lucos.model.names import host_name

_METRIC_STEP = 100


def seed_files(spec: VmSpec) -> dict[str, str]:
    """The seed files of a VM, or {} without cloud-init. We write JSON, which is also YAML."""
    settings, link = spec.cloud_init, spec.interface
    if settings is None:
        return {}
    # The id is stable, so cloud-init does not set the VM up again at each start.
    meta = {"instance-id": spec.instance_id, "local-hostname": host_name(spec.id.partition(".")[2])}
    config: dict[str, Any] = {"user": settings.user} if settings.user else {}
    if settings.user == "root":  # otherwise a root login only prints a request to use another account
        config["disable_root"] = False
    if settings.host_seed:
        key = host_key(settings.host_seed, spec.instance_id)
        config["ssh_keys"] = {"ed25519_private": key.private, "ed25519_public": key.public}
    if link:
        config["manage_etc_hosts"] = False
    parts = [{"type": "text/cloud-config", "content": f"#cloud-config\n{_json(config)}"}]
    files = {
        "meta-data": _json({**meta, "public-keys": settings.ssh_keys}),
        "user-data": settings.user_data or "#cloud-config\n{}\n",
    }
    if link:
        parts.append({"type": "text/cloud-boothook", "content": _hosts_script(link)})
    if links := _ethernets(spec):
        files["network-config"] = _json({"version": 2, "ethernets": links})
    return {**files, "vendor-data": f"#cloud-config-archive\n{_json(parts)}"}


def _ethernets(spec: VmSpec) -> dict[str, Any]:
    found = {"net0": _ethernet(spec.interface)} if spec.interface else {}
    # Two default routes need different metrics. A gateway in the file comes before one by DHCP.
    routed = [link for link in spec.links if link.gateway]
    routed += [link for link in spec.links if link.lan and not link.address]
    for number, link in enumerate(spec.links):
        if not link.lan:
            continue
        metric = _METRIC_STEP * (routed.index(link) + 1) if link in routed[1:] else 0
        found[f"lan{number}"] = {**_on_lan(link, metric), "set-name": f"eth{number + bool(spec.interface)}"}
        # Outbound traffic prefers the LAN, where the VM has an address of its own.
        for route in found.get("net0", {}).get("routes", ()):
            route["metric"] = 2000
    return found


def _on_lan(link: LanLink, metric: int) -> dict[str, Any]:
    """The network configuration of a LAN NIC.

    A `metric` of 0 keeps the guest's default, which is at most `_METRIC_STEP`.
    """
    found: dict[str, Any] = {"match": {"macaddress": link.mac}}
    if not link.address:
        return {**found, "dhcp4": True} | ({"dhcp4-overrides": {"route-metric": metric}} if metric else {})
    if link.gateway:
        route: dict[str, Any] = {"to": "0.0.0.0/0", "via": link.gateway} | (
            {"metric": metric} if metric else {}
        )
        found["routes"] = [route]
        if link.gateway_is_outside:
            # cloud-init passes on-link only to netplan. Other guests need a route to the gateway.
            to_gateway = {"to": f"{link.gateway}/32", "via": "0.0.0.0", "scope": "link"}
            found["routes"] = [to_gateway, {**route, "on-link": True}]
    if resolver := find_resolver():
        found["nameservers"] = {"addresses": [resolver]}
    return {**found, "addresses": [link.address]}


def _ethernet(link: Interface) -> dict[str, Any]:
    found: dict[str, Any] = {
        "match": {"macaddress": link.card_mac},
        "set-name": "eth0",
        "addresses": link.addresses,
        "mtu": link.mtu,
    }
    if link.gateway:
        gateway = link.gateway.partition("/")[0]
        found["routes"] = [{"to": "0.0.0.0/0", "via": gateway}]
        found["nameservers"] = {"addresses": [gateway]}
    return found


def _hosts_script(link: Interface) -> str:
    """A script that replaces our entries in /etc/hosts with the network's VMs at each boot."""
    lines = [
        f"{ip_address(row.address) + n} {row.name}{'' if row.first is None else row.first + n} # luc"
        for row in link.hosts
        for n in range(row.count)
    ]
    return "\n".join(
        ["#!/bin/sh", "sed -i '/# luc$/d' /etc/hosts", "cat >>/etc/hosts <<END", *lines, "END\n"]
    )


def _json(value: object) -> str:
    return msgspec.json.format(msgspec.json.encode(value)).decode() + "\n"

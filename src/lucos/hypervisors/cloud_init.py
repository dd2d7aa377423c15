"""Builds the files of cloud-init's NoCloud data source for a guest.

Source: https://cloudinit.readthedocs.io/en/latest/reference/datasources/nocloud.html
"""

from __future__ import annotations

from ipaddress import ip_address
from typing import Any

import msgspec

from lucos.hostnet.firewall.host_rules import find_resolver
from lucos.hypervisors.cloud_scripts import copy_script, network_script
from lucos.hypervisors.ssh_host_keys import host_key
from lucos.model import Interface, LanLink, VmSpec
from lucos.model.names import host_name
from lucos.model.vm.nics import VE_NIC, nic_numbers

_METRIC_STEP = 100


def seed_files(spec: VmSpec) -> dict[str, str]:
    """The seed files of a VM, or {} without cloud-init. We write JSON, which is also YAML."""
    settings, link = spec.cloud_init, spec.interface
    if settings is None:
        return {}
    # The id is stable, so cloud-init does not set the VM up again at each start.
    meta = {"instance-id": spec.cloud_instance_id, "local-hostname": host_name(spec.id.partition(".")[2])}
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
    hooks = [_hosts_script(link)] if link else []
    if settings.copied:
        hooks.append(copy_script(settings.clone_of))
    if links := _ethernets(spec):
        files["network-config"] = _json({"version": 2, "ethernets": links})
        hooks.append(network_script(links, at_boot=True))
    parts += [{"type": "text/cloud-boothook", "content": hook} for hook in hooks]
    return {**files, "vendor-data": f"#cloud-config-archive\n{_json(parts)}"}


def live_script(spec: VmSpec) -> str:
    """A shell script that gives the running guest its network settings; "" if it has none."""
    hosts = _hosts_script(spec.interface) if spec.interface else ""
    return hosts + network_script(links, at_boot=False) if (links := _ethernets(spec)) else ""


def _ethernets(spec: VmSpec) -> dict[str, Any]:
    numbers = nic_numbers(spec)
    found = {"net0": _ethernet(spec.interface, numbers[VE_NIC])} if spec.interface else {}
    # Two default routes need different metrics. A gateway in the file comes before one by DHCP.
    routed = [link for link in spec.links if link.gateway]
    routed += [link for link in spec.links if link.lan and not link.address]
    for number, link in enumerate(spec.links):
        if not link.lan:
            continue
        metric = _METRIC_STEP * (routed.index(link) + 1) if link in routed[1:] else 0
        found[f"lan{number}"] = {**_on_lan(link, metric), "set-name": f"eth{numbers[link.mac]}"}
        if spec.cloud_init and spec.cloud_init.copied and not link.address:
            # The default derives from the machine id, and would get the original's address at the first boot.
            found[f"lan{number}"]["dhcp-identifier"] = "mac"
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


def _ethernet(link: Interface, number: int) -> dict[str, Any]:
    found: dict[str, Any] = {
        "match": {"macaddress": link.card_mac},
        "set-name": f"eth{number}",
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
